-- No answer describes the embedded PostgreSQL.
CREATE TABLE t (id int PRIMARY KEY, n int, at timestamptz DEFAULT statement_timestamp())
INSERT INTO t VALUES (1, 1), (2, 2)
-- system columns
SELECT ctid FROM t -- refused
SELECT id FROM t WHERE xmin::text <> '' -- refused
SELECT tableoid FROM t -- refused
DELETE FROM t WHERE ctid = '(0,1)' -- refused
DELETE FROM t WHERE ctid = ANY ('{"(0,1)"}') -- refused
DELETE FROM t WHERE ctid::text = '(0,1)' -- refused
DELETE FROM t USING (SELECT ctid AS place FROM t) AS s RETURNING s -- refused
UPDATE t SET n = 1 RETURNING ctid -- refused
UPDATE t SET n = 1 RETURNING xmax = 0 -- refused
ALTER TABLE t ALTER n TYPE text USING ctid::text -- refused
ALTER TABLE t ADD CHECK (tableoid::int8 % 2 = 0 OR n > 0) -- refused
CREATE TABLE named (name text PRIMARY KEY CHECK (name = tableoid::regclass::text))
INSERT INTO named VALUES ('named')
INSERT INTO named VALUES ('other') -- fails
CREATE VIEW places AS SELECT ctid AS place FROM t
TABLE places -- refused
SELECT id FROM t TABLESAMPLE BERNOULLI (50) REPEATABLE (1) -- refused
DELETE FROM t WHERE CURRENT OF c -- refused
SELECT tableoid::regclass FROM t TABLESAMPLE BERNOULLI (100)
INSERT INTO t VALUES (2, 2), (3, 3) ON CONFLICT (id) DO UPDATE SET n = 0 RETURNING id, xmax = 0
DELETE FROM t WHERE ctid IN (SELECT ctid FROM t ORDER BY id LIMIT 1) RETURNING id
DELETE FROM t WHERE ctid = ANY (ARRAY(SELECT ctid FROM t WHERE id = 2 FOR UPDATE)) RETURNING id
DELETE FROM t WHERE ctid NOT IN (SELECT min(ctid) FROM t GROUP BY n)
-- clocks
SELECT now() = statement_timestamp()
BEGIN
SELECT pg_sleep(0.002)
INSERT INTO t VALUES (4) RETURNING at > now(), at = statement_timestamp()
SELECT 'é now', 'now' = now(), timestamp 'NOW' = localtimestamp, time 'now' = localtime, 'now'::text::timestamptz = now()
UPDATE t SET at = 'now()' RETURNING at = now()
SELECT lower('[now,)'::tstzrange) = now(), timestamp 'tomorrow 10:00' - current_date, age(timestamp 'yesterday')
COMMIT
SELECT 1 current_date, 2 AS localtime, 3 user, current_date - current_date
SELECT current_timestamp(1 + 1) -- fails
SELECT current_timestamp(3000000000) -- fails
SELECT current_date OVER () -- fails
SELECT localtime(2) FILTER (WHERE true) -- fails
SELECT * FROM t current_time -- fails
CREATE TABLE localtime (a int) -- fails
CREATE TABLE current_date -- fails
-- the state of the server
SELECT txid_current() -- refused
SELECT pg_current_snapshot() -- refused
SELECT setseed(0.5) -- refused
SELECT inet_server_port() -- refused
SELECT pg_postmaster_start_time() -- refused
SELECT pg_control_system() -- refused
SELECT current_setting('wal_buffers') -- refused
TABLE pg_locks -- refused
TABLE pg_stat_activity -- refused
ALTER TABLE t ADD x bigint DEFAULT txid_current() -- refused
-- Only PostgreSQL's protocol has sessions.
SELECT current_user FROM t
SELECT pg_backend_pid() -- refused
CREATE SCHEMA AUTHORIZATION current_user -- refused
TABLE pg_cursors -- refused
-- A view of the catalogs shows objects that no statement has used.
CREATE VIEW listed AS SELECT sequencename, last_value FROM pg_sequences
CREATE SEQUENCE unused
TABLE listed
TABLE pg_statistic -- refused
UPDATE pg_class SET reltuples = 10 -- refused
CREATE TABLE pg_temp.mine (a int) -- refused
