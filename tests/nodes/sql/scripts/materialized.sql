CREATE TABLE src (id int PRIMARY KEY, g int, name varchar(5), doc jsonb)
INSERT INTO src SELECT n, n % 3, 'n' || n, to_jsonb(n) FROM generate_series(1, 1200) AS n
CREATE TABLE copied (a, b) AS SELECT id, name FROM src ORDER BY id LIMIT 3
CREATE TABLE IF NOT EXISTS copied AS SELECT 1
CREATE TABLE copied AS SELECT 1 -- fails
TABLE copied
CREATE TABLE broken AS SELECT 1 / (id - 1100) FROM src -- fails
TABLE broken -- fails
CREATE UNLOGGED TABLE bare AS TABLE src WITH NO DATA
TABLE bare
WITH gone AS (DELETE FROM copied RETURNING *) SELECT a, 'x' AS "into" INTO "Moved rows" FROM gone
SELECT *, (SELECT count(*) FROM copied) FROM "Moved rows"
CREATE TABLE rowed AS SELECT src FROM src -- refused
CREATE MATERIALIZED VIEW sums (g, total) AS SELECT g, sum(id), 1000 / count(*) AS share FROM src GROUP BY g WITH NO DATA
TABLE sums -- fails
SELECT * FROM sums JOIN src ON id = sums.g WHERE id = 1 -- fails
REFRESH MATERIALIZED VIEW CONCURRENTLY sums -- fails
REFRESH MATERIALIZED VIEW sums
REFRESH MATERIALIZED VIEW CONCURRENTLY sums -- fails
REFRESH MATERIALIZED VIEW src -- fails
CREATE UNIQUE INDEX ON sums (g)
CREATE MATERIALIZED VIEW docs AS SELECT id, doc, total FROM src JOIN sums USING (g) WITH DATA
CREATE UNIQUE INDEX ON docs (doc)
CREATE VIEW over AS SELECT count(*), sum(total) FROM docs
DELETE FROM src WHERE id > 10
SELECT *, rank() OVER (ORDER BY total) FROM sums ORDER BY g
REFRESH MATERIALIZED VIEW CONCURRENTLY sums
SELECT total FROM sums WHERE g = 1
TABLE over
INSERT INTO sums VALUES (7, 7, 7) -- fails
UPDATE sums SET total = 0 -- fails
DELETE FROM docs -- fails
TRUNCATE sums -- fails
SELECT * FROM sums FOR UPDATE -- fails
DROP TABLE sums -- fails
ALTER TABLE src DROP g -- fails
ALTER TABLE src RENAME g TO h
ALTER MATERIALIZED VIEW sums RENAME TO totals
COMMENT ON MATERIALIZED VIEW totals IS 'kept'
REFRESH MATERIALIZED VIEW docs
TABLE over
REFRESH MATERIALIZED VIEW totals WITH NO DATA
REFRESH MATERIALIZED VIEW docs -- fails
TABLE over
SELECT matviewname, hasindexes, ispopulated, definition FROM pg_matviews
SELECT relkind::text, obj_description(oid) FROM pg_class WHERE relname = 'totals'
DROP MATERIALIZED VIEW totals -- fails
DROP TABLE src CASCADE
TABLE docs -- fails
-- A dump creates the indexes before it fills the view.
CREATE MATERIALIZED VIEW lowered AS SELECT 'A' AS word WITH NO DATA
CREATE UNIQUE INDEX ON lowered (lower(word))
REFRESH MATERIALIZED VIEW lowered
REFRESH MATERIALIZED VIEW lowered
SELECT * FROM lowered WHERE lower(word) = 'a'
