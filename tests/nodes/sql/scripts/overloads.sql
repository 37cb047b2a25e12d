-- A stored definition goes on calling its function when another one fits better, also once it is loaded again.
CREATE DOMAIN filled AS int4range CHECK (NOT isempty(VALUE))
CREATE TABLE t (r int4range CHECK (NOT isempty(r)), f filled, low INT GENERATED ALWAYS AS (lower(r)) STORED, EXCLUDE USING gist (range_merge(r, r) WITH &&))
CREATE UNIQUE INDEX ON t (lower(r)) WHERE NOT isempty(r)
CREATE VIEW v AS SELECT upper_inc(r) FROM t
CREATE MATERIALIZED VIEW m AS SELECT lower(r) FROM t
CREATE FUNCTION top(r int4range) RETURNS BOOL RETURN upper_inc(r)
INSERT INTO t VALUES ('[1,5)', '[1,2)')
-- These are the ways in which a function gets a name.
CREATE FUNCTION range_merge(int4range, int4range) RETURNS int4range IMMUTABLE RETURN 'empty'::int4range
CREATE FUNCTION always(int4range) RETURNS BOOL IMMUTABLE RETURN true
ALTER FUNCTION always RENAME TO isempty
CREATE SCHEMA s
CREATE FUNCTION s.lower(int4range) RETURNS INT IMMUTABLE RETURN -1
ALTER FUNCTION s.lower SET SCHEMA public
CREATE FUNCTION upper_inc(int4range, INT) RETURNS BOOL IMMUTABLE RETURN true
CREATE OR REPLACE FUNCTION upper_inc(int4range, INT DEFAULT 0) RETURNS BOOL IMMUTABLE RETURN true
-- A change that does not name the overloads prints the definitions again.
ALTER TABLE t ADD n INT
ALTER TABLE t RENAME r TO span
-- With this default, the overloads are loaded before the table.
ALTER TABLE t ALTER n SET DEFAULT lower(range_merge(int4range(1, 2), int4range(1, 2))) + upper_inc(int4range(1, 2), 0)::int + isempty(int4range(1, 2))::int
INSERT INTO t VALUES ('[7,9)', '[1,2)') RETURNING *
INSERT INTO t VALUES ('[2,3)') -- fails
REFRESH MATERIALIZED VIEW m
SELECT *, top('[1,3)') FROM v, m
-- No text can tell two functions of one schema apart, or a function from a cast.
CREATE FUNCTION s.ok(anyelement) RETURNS BOOL IMMUTABLE LANGUAGE sql AS 'SELECT true'
CREATE TABLE u (n INT CHECK (s.ok(n)), b BOOL CHECK (s.ok(b)))
CREATE FUNCTION s.ok(INT) RETURNS BOOL IMMUTABLE RETURN false -- refused
CREATE DOMAIN s.ok AS BOOL -- refused
CREATE FUNCTION s.ok(TEXT) RETURNS BOOL IMMUTABLE RETURN false
CREATE FUNCTION s.keep(anyelement, anyelement) RETURNS anyelement STRICT LANGUAGE sql AS 'SELECT $1'
CREATE AGGREGATE s.earliest(INT) (SFUNC = s.keep, STYPE = INT)
CREATE FUNCTION s.keep(INT, INT) RETURNS INT STRICT RETURN 0 -- refused
CREATE FUNCTION s._shown(anyelement) RETURNS TEXT IMMUTABLE LANGUAGE sql AS 'SELECT NULL::text'
CREATE TABLE w (word TEXT CHECK (s._shown(word) IS NULL))
CREATE TABLE s.shown () -- refused
