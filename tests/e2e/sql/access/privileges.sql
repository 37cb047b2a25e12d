-- Each line gives the same rows or the same sqlstate as in PostgreSQL. A superuser runs them in one session.
CREATE USER ann
CREATE ROLE staff
CREATE ROLE clerks IN ROLE staff
CREATE USER bob IN ROLE clerks
CREATE USER bob
GRANT bob TO staff
CREATE SCHEMA firm AUTHORIZATION ann
SET ROLE missing
SET ROLE ann
RESET ALL
SELECT current_user, upper(current_role), session_user = user
CREATE ROLE intruder
CREATE TABLE public.refused (a int)
CREATE SCHEMA refused
CREATE TABLE firm.pay (id serial PRIMARY KEY, name text UNIQUE, amount int, who name DEFAULT current_user)
INSERT INTO firm.pay (name, amount) VALUES ('a', 1), ('b', 2) RETURNING *
CREATE VIEW firm.total AS SELECT sum(amount) FROM firm.pay
GRANT SELECT ON firm.total TO staff
GRANT SELECT (id, name), UPDATE (name), INSERT ON firm.pay TO bob
GRANT SELECT ON firm.pay TO missing
SET ROLE bob
TABLE firm.total
SET ROLE ann
GRANT USAGE ON SCHEMA firm TO staff
SET ROLE bob
TABLE firm.total
SELECT name FROM firm.pay WHERE id = 1
SELECT name FROM firm.pay WHERE id = 2
SELECT amount FROM firm.pay WHERE id = 1
SELECT id FROM firm.pay WHERE amount = 1
EXPLAIN TABLE firm.pay
UPDATE firm.pay SET name = 'c' WHERE id = 2
UPDATE firm.pay SET amount = 9 WHERE id = 2
DELETE FROM firm.pay WHERE id = 2
INSERT INTO firm.pay (name, who) VALUES ('d', NULL)
SELECT setval('firm.pay_id_seq', 50)
INSERT INTO firm.pay (id, name) VALUES (9, 'd')
TRUNCATE firm.pay
DROP TABLE firm.pay
ALTER TABLE firm.pay OWNER TO bob
SELECT has_table_privilege('firm.pay', 'select'), has_column_privilege('firm.pay', 'name', 'select'), pg_has_role('staff', 'member')
SELECT column_name FROM information_schema.columns WHERE table_name = 'total'
RESET ROLE
REVOKE clerks FROM bob
SET ROLE bob
SELECT name FROM firm.pay WHERE id = 1
RESET ROLE
DROP ROLE bob
GRANT clerks TO bob
SET ROLE ann
GRANT USAGE ON ALL SEQUENCES IN SCHEMA firm TO bob
GRANT SELECT ON ALL TABLES IN SCHEMA firm TO bob WITH GRANT OPTION
ALTER DEFAULT PRIVILEGES IN SCHEMA firm GRANT SELECT, INSERT ON TABLES TO clerks
CREATE TABLE firm.log (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, pay int REFERENCES firm.pay ON DELETE CASCADE)
ALTER TABLE firm.pay RENAME name TO title
ALTER TABLE firm.pay ALTER who TYPE text
REVOKE REFERENCES, TRUNCATE, UPDATE ON firm.pay FROM ann
UPDATE firm.pay SET amount = 0 WHERE id = 1
GRANT UPDATE ON firm.pay TO ann
SET ROLE bob
INSERT INTO firm.pay (title) VALUES ('e') RETURNING *
INSERT INTO firm.log (pay) VALUES (1) RETURNING *
SELECT FROM firm.log FOR UPDATE
GRANT SELECT ON firm.pay TO staff
SELECT relname, relowner::regrole::text, relacl::text FROM pg_class WHERE relnamespace = 'firm'::regnamespace ORDER BY 1
SELECT attname, attacl::text FROM pg_attribute WHERE attrelid = 'firm.pay'::regclass ORDER BY 1
SET ROLE ann
REVOKE SELECT ON firm.pay FROM bob
BEGIN
REVOKE SELECT ON firm.pay FROM bob CASCADE
SET LOCAL ROLE bob
SELECT amount FROM firm.pay WHERE id = 1
ROLLBACK
SELECT current_user, has_table_privilege('staff', 'firm.pay', 'select')
CREATE TYPE firm.mood AS ENUM ('fine')
CREATE TYPE firm.pair AS (a int, b int)
CREATE DOMAIN firm.cents int
REVOKE USAGE ON TYPE firm.mood FROM PUBLIC
RESET ROLE
ALTER ROLE ann RENAME TO anne
CREATE USER ann
ALTER VIEW firm.total OWNER TO ann
TABLE firm.total
ALTER TYPE firm.pair OWNER TO ann
ALTER DOMAIN firm.cents OWNER TO ann
ALTER TABLE firm.log OWNER TO bob
ALTER TABLE firm.log_id_seq OWNER TO bob
CREATE TABLE firm.handed (id int PRIMARY KEY)
ALTER TABLE firm.handed OWNER TO bob, ADD COLUMN first int
SELECT tableowner FROM pg_tables WHERE tablename = 'handed'
ALTER TABLE firm.handed ADD COLUMN second int REFERENCES firm.handed ON DELETE CASCADE, OWNER TO ann
SELECT tableowner FROM pg_tables WHERE tablename = 'handed'
SELECT first, second FROM firm.handed
DROP TABLE firm.handed
SELECT typname, typowner::regrole::text, typacl::text FROM pg_type WHERE typnamespace = 'firm'::regnamespace ORDER BY 1
REASSIGN OWNED BY bob TO anne
DROP OWNED BY bob
DROP ROLE bob
SELECT relname, relowner::regrole::text, relacl::text FROM pg_class WHERE relnamespace = 'firm'::regnamespace ORDER BY 1
SELECT defaclrole::regrole::text, defaclobjtype, defaclacl::text FROM pg_default_acl ORDER BY 3
ALTER SCHEMA public OWNER TO anne
REVOKE ALL ON SCHEMA public FROM PUBLIC
GRANT USAGE, CREATE ON SCHEMA public TO ann
SELECT nspowner::regrole::text, nspacl::text FROM pg_namespace WHERE nspname = 'public'
SET ROLE ann
ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC
CREATE TABLE notes (a int)
CREATE FUNCTION note(n int, OUT total bigint) SECURITY DEFINER LANGUAGE sql AS 'INSERT INTO notes VALUES (n); SELECT count(*) FROM notes'
GRANT SELECT ON ALL TABLES IN SCHEMA public TO staff
SELECT proowner::regrole::text, proacl::text FROM pg_proc WHERE proname = 'note'
CREATE DATABASE annex
SET ROLE staff
TABLE notes
RESET ROLE
ALTER SCHEMA public OWNER TO pg_database_owner
GRANT USAGE ON SCHEMA public TO PUBLIC
SET ROLE staff
TABLE notes
RESET ROLE
CREATE EXTENSION pg_trgm
SET ROLE staff
SELECT note(1)
RESET ROLE
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO staff
DO $$ BEGIN REVOKE SELECT ON notes FROM staff; END $$
CREATE SCHEMA AUTHORIZATION staff
SET ROLE staff
SELECT note(1)
CREATE FUNCTION peek() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT max(a) FROM notes); END'
SELECT peek()
DO $$ BEGIN DELETE FROM notes; END $$
DO $$ BEGIN PERFORM nextval('firm.pay_id_seq'); END $$
CREATE TABLE stolen AS TABLE notes
CREATE TABLE probe (a int REFERENCES firm.pay)
CREATE VIEW window_on_notes AS TABLE notes
TABLE window_on_notes
CREATE MATERIALIZED VIEW stolen AS TABLE notes
CREATE TEMP TABLE stolen AS TABLE notes
CREATE TABLE probe (a int DEFAULT peek(), b int DEFAULT nextval('firm.pay_id_seq'))
INSERT INTO probe (b) VALUES (1)
INSERT INTO probe (a) VALUES (1)
SELECT last_value FROM pg_sequences WHERE sequencename = 'pay_id_seq'
BEGIN; TRUNCATE notes
ROLLBACK
RESET ROLE
TABLE staff.window_on_notes
GRANT TRUNCATE ON notes TO staff
SET ROLE staff
BEGIN; TRUNCATE notes
COMMIT
RESET ROLE
SELECT nextval('firm.pay_id_seq'), count(*) FROM notes
REVOKE EXECUTE ON FUNCTION note FROM staff
SET ROLE staff
SELECT note(1)
RESET ROLE
DROP EXTENSION pg_trgm
ALTER USER ann CREATEDB
SET ROLE ann
CREATE DATABASE annex TEMPLATE postgres
CREATE DATABASE annex
REVOKE ALL ON DATABASE annex FROM PUBLIC
GRANT CONNECT ON DATABASE annex TO staff
SET ROLE staff
DROP DATABASE annex
SELECT has_database_privilege('annex', 'connect'), has_database_privilege('annex', 'temp, create'), has_database_privilege('anne', 'annex', 'connect')
RESET ROLE
ALTER DATABASE annex OWNER TO anne
SELECT datdba::regrole::text, datacl::text FROM pg_database WHERE datname = 'annex'
DROP OWNED BY staff
DROP ROLE staff
DROP DATABASE annex
DROP OWNED BY ann, anne CASCADE
DROP USER ann, anne
