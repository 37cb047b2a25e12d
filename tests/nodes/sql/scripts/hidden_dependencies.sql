-- The function of an index may depend on what it does not name.
CREATE TYPE grade AS ENUM ('a', 'c')
CREATE TYPE graded AS (mark grade)
CREATE FUNCTION ranked(graded) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT concat(enum_range($1.mark), to_jsonb($1), current_user)'
CREATE TABLE exams (result graded)
CREATE INDEX ON exams (ranked(result))
ALTER TYPE graded RENAME ATTRIBUTE mark TO other
ALTER TYPE graded RENAME ATTRIBUTE other TO mark
CREATE OR REPLACE FUNCTION ranked(graded) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT concat(enum_range(NULL::public.grade), to_jsonb($1), current_user)'
CREATE UNIQUE INDEX ON exams (ranked(result))
INSERT INTO exams VALUES ('(a)')
ALTER TYPE grade ADD VALUE 'b'
ALTER TYPE graded RENAME ATTRIBUTE mark TO other
REINDEX TABLE exams
INSERT INTO exams VALUES ('(a)') -- fails
GRANT ALL ON SCHEMA public TO pg_database_owner
ALTER TABLE exams OWNER TO pg_database_owner
DELETE FROM exams RETURNING result::text
INSERT INTO exams VALUES ('(a)')
-- A word such as tomorrow does not turn the test of a text into an error.
CREATE VIEW tested AS SELECT pg_input_is_valid('junk', 'date') AS is_date
DO $$BEGIN PERFORM 'tomorrow' FROM tested WHERE is_date; END$$
