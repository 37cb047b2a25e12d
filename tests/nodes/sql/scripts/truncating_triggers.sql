-- A trigger may truncate a table.
CREATE TABLE sales (id int PRIMARY KEY, shop int, amount int)
CREATE TABLE totals (shop int PRIMARY KEY, amount int)
CREATE INDEX ON totals (amount)
CREATE TABLE "Best Shops" (shop int REFERENCES totals)
CREATE TABLE notes (shop int REFERENCES totals ON DELETE CASCADE)
CREATE TABLE log (what text)
CREATE FUNCTION noted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO log VALUES (TG_OP); RETURN NULL; END $$
CREATE TRIGGER noted AFTER DELETE OR TRUNCATE ON totals EXECUTE FUNCTION noted()
CREATE FUNCTION sum_up() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE TG_ARGV[0]; INSERT INTO totals SELECT shop, sum(amount) FROM sales GROUP BY 1; INSERT INTO "Best Shops" SELECT shop FROM totals ORDER BY amount DESC LIMIT 1; RETURN NULL; END $$
CREATE TRIGGER summed AFTER INSERT OR DELETE ON sales EXECUTE FUNCTION sum_up('TRUNCATE TABLE ONLY public.totals, "Best Shops", notes')
INSERT INTO sales VALUES (1, 1, 10), (2, 2, 20)
INSERT INTO notes VALUES (1)
INSERT INTO sales VALUES (3, 1, 30), (4, 3, 5)
SELECT * FROM totals, "Best Shops" WHERE amount > 0
TABLE notes
INSERT INTO notes VALUES (2)
CREATE OR REPLACE TRIGGER summed AFTER INSERT OR DELETE ON sales EXECUTE FUNCTION sum_up('TRUNCATE totals')
DELETE FROM sales WHERE id = 3 -- fails
CREATE OR REPLACE TRIGGER summed AFTER INSERT OR DELETE ON sales EXECUTE FUNCTION sum_up('truncate totals cascade')
DELETE FROM sales WHERE id IN (3, 4)
SELECT * FROM totals, "Best Shops" WHERE amount = 20
TABLE notes
TABLE log
CREATE FUNCTION forget() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN TRUNCATE log; IF NEW.amount = 0 THEN TRUNCATE sales; END IF; RETURN NULL; EXCEPTION WHEN object_in_use THEN RETURN NULL; END $$
CREATE TRIGGER forgot AFTER UPDATE ON sales FOR EACH ROW EXECUTE FUNCTION forget()
UPDATE sales SET amount = 0 WHERE id = 1
TABLE log
UPDATE sales SET amount = 1 WHERE id = 1
TABLE log
CREATE OR REPLACE TRIGGER summed AFTER DELETE ON sales EXECUTE FUNCTION sum_up('TRUNCATE log RESTART IDENTITY')
DELETE FROM sales
TABLE log
SELECT txstore_truncate('{log}', false) -- refused
TABLE sales
-- A trigger on TRUNCATE may use tables, and fires once.
CREATE TABLE live (id serial PRIMARY KEY)
CREATE TABLE live_parts (id int REFERENCES live)
CREATE TABLE gone (place serial, what text, rows int)
CREATE FUNCTION keep_count() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO gone (what, rows) SELECT TG_WHEN || TG_TABLE_NAME, count(*) FROM live; IF (SELECT count(*) FROM gone) > 5 THEN RAISE 'enough'; END IF; RETURN NULL; END $$
CREATE TRIGGER early BEFORE TRUNCATE ON live EXECUTE FUNCTION keep_count()
CREATE TRIGGER late AFTER TRUNCATE ON live_parts EXECUTE FUNCTION keep_count()
INSERT INTO live VALUES (DEFAULT), (DEFAULT)
TRUNCATE live -- fails
TRUNCATE live RESTART IDENTITY CASCADE
INSERT INTO live DEFAULT VALUES RETURNING id
BEGIN
TRUNCATE live_parts
DO $$ BEGIN TRUNCATE live, live_parts; INSERT INTO live VALUES (7); END $$
COMMIT
TRUNCATE live CASCADE -- fails
SELECT * FROM gone, live
-- PostgreSQL truncates a table that the same code has created in place, and its trigger fills it again at once.
CREATE FUNCTION refill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO fresh VALUES (8), (9); RETURN NULL; END $$
CREATE FUNCTION empty_fresh() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN TRUNCATE fresh; RETURN NULL; END $$
CREATE TABLE wipes (n int)
CREATE TRIGGER empty_fresh AFTER INSERT ON wipes EXECUTE FUNCTION empty_fresh()
DO $$ BEGIN CREATE TABLE fresh (n int PRIMARY KEY); INSERT INTO fresh VALUES (1), (2); CREATE TRIGGER refill AFTER TRUNCATE ON fresh EXECUTE FUNCTION refill(); INSERT INTO wipes VALUES (1); END $$
TABLE fresh
DROP TABLE fresh
DO $$ BEGIN CREATE TABLE fresh AS SELECT 1 AS n; INSERT INTO wipes VALUES (1); END $$
TABLE fresh
