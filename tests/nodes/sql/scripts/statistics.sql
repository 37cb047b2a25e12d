CREATE TABLE t (id int PRIMARY KEY, a int, subject text)
CREATE STATISTICS IF NOT EXISTS t ON (upper(subject)) FROM t
CREATE STATISTICS IF NOT EXISTS t ON (upper(subject)) FROM t
CREATE STATISTICS t ON id, a FROM t -- fails
ALTER STATISTICS t SET STATISTICS 1500
CREATE STATISTICS (mcv) ON id, a FROM t
CREATE TABLE u (LIKE t INCLUDING ALL)
CREATE STATISTICS (ndistinct) ON id, a FROM t
CREATE SCHEMA s
CREATE STATISTICS s."Risky" ON (1 / a) FROM t
COMMENT ON STATISTICS s."Risky" IS 'fails for 0'
SELECT pg_get_statisticsobjdef(oid), stxstattarget, obj_description(oid, 'pg_statistic_ext') FROM pg_statistic_ext ORDER BY 1
-- So many rows are analysed when they are loaded.
INSERT INTO t SELECT n, 0, 'x' FROM generate_series(1, 600) AS n
SELECT count(DISTINCT md5(subject || id)) FROM t
ALTER TABLE t ALTER a TYPE bigint
ALTER TABLE t RENAME subject TO topic
ALTER STATISTICS t RENAME TO topics
ALTER STATISTICS topics SET SCHEMA s
ALTER TABLE t RENAME TO v
TRUNCATE v
SELECT pg_get_statisticsobjdef(oid), stxstattarget, obj_description(oid, 'pg_statistic_ext') FROM pg_statistic_ext ORDER BY 1
CREATE FUNCTION own(int) RETURNS int IMMUTABLE RETURN $1
CREATE STATISTICS coded ON (own(id)) FROM v -- refused
CREATE STATISTICS failing ON (id + 1 / 0) FROM v -- refused
DROP STATISTICS s."Risky"
DROP STATISTICS s."Risky" -- fails
ALTER TABLE v DROP a
DROP TABLE u
CREATE MATERIALIZED VIEW unfilled AS SELECT id FROM v WITH NO DATA
CREATE STATISTICS ON (id + 1) FROM unfilled
SELECT pg_get_statisticsobjdef(oid), stxstattarget, obj_description(oid, 'pg_statistic_ext') FROM pg_statistic_ext ORDER BY 1
DROP SCHEMA s CASCADE
SELECT pg_get_statisticsobjdef(oid), stxstattarget, obj_description(oid, 'pg_statistic_ext') FROM pg_statistic_ext ORDER BY 1
