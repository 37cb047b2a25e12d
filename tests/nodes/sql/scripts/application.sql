-- One use of each feature whose own script is in the long tier.
DO $$ BEGIN CREATE TYPE state AS ENUM ('new'); CREATE EXTENSION citext; EXCEPTION WHEN duplicate_object THEN END $$
CREATE TABLE bookings (guest CITEXT UNIQUE, days INT4RANGE, state state DEFAULT 'new', EXCLUDE USING gist (days WITH &&))
INSERT INTO bookings VALUES ('Ada', '[1,3)')
INSERT INTO bookings VALUES ('ADA', '[3,4)') -- fails
INSERT INTO bookings VALUES ('Bob', '[2,4)') -- fails
ALTER TYPE state RENAME VALUE 'new' TO 'open'
CREATE FUNCTION run(sql TEXT) RETURNS INT LANGUAGE plpgsql AS $$ BEGIN EXECUTE sql; RETURN 1; END $$
SELECT run('CREATE VIEW guests AS SELECT guest::text, state::text FROM bookings')
SELECT run('RESET ROLE') -- refused
TABLE guests
