-- Code creates lasting objects while its session has temporary ones.
CREATE TEMP TABLE scratch AS SELECT 1 AS n
CREATE FUNCTION copy_to(name text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN EXECUTE format('CREATE TABLE %I AS TABLE scratch', name); RETURN (SELECT max(n) FROM scratch); END $$
CREATE FUNCTION define() RETURNS int SET search_path = public LANGUAGE plpgsql AS 'BEGIN CREATE SEQUENCE numbers; CREATE INDEX ON scratch (n); RETURN (SELECT max(n) FROM scratch); END'
SELECT copy_to('kept'), define()
SELECT relname, relnamespace = 'public'::regnamespace FROM pg_class WHERE relname IN ('kept', 'numbers', 'scratch_n_idx')
SELECT copy_to('scratch') -- refused
CREATE TEMP TABLE kept AS SELECT 2 AS n
DO $$ BEGIN UPDATE kept SET n = n + 1; END $$
SELECT * FROM kept, public.kept AS lasting
SELECT copy_to('other') -- refused
DROP TABLE kept, scratch
CREATE TABLE scratch AS SELECT 5 AS n
SELECT copy_to('other')
DISCARD TEMP
SELECT * FROM kept, other
-- REINDEX computes the keys of a changed function again.
CREATE FUNCTION bucket(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n; END'
CREATE TABLE items (n int PRIMARY KEY)
CREATE UNIQUE INDEX by_bucket ON items (bucket(n))
INSERT INTO items VALUES (1), (11)
CREATE OR REPLACE FUNCTION bucket(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n / 10; END'
DO $$ BEGIN REINDEX INDEX by_bucket; EXECUTE 'REINDEX TABLE kept'; END $$
INSERT INTO items VALUES (2) -- fails
DO $$ BEGIN REINDEX TABLE missing; END $$ -- fails
