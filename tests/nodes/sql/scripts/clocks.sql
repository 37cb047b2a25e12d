-- 'now' is the time of the transaction, wherever a text is read as a time.
CREATE TYPE due AS ENUM ('now', 'today')
CREATE DOMAIN past AS timestamptz CHECK (VALUE <= now())
CREATE TYPE event AS (word text, due due, at past, during tsrange, days date[])
CREATE TABLE t (id int PRIMARY KEY, word varchar DEFAULT 'Now', at timestamptz DEFAULT 'now'::text::timestamptz, e event)
CREATE VIEW v AS SELECT word::timestamptz AS at FROM t
BEGIN
INSERT INTO t (id, e) VALUES (1, '(now,today,now,"[now,)",{tomorrow})')
SELECT at = now(), (e).word, (e).due, (e).at = now(), lower((e).during) = localtimestamp, (e).days[1] - current_date FROM t
SELECT (('{"(now,,now,,)"}'::event[])[1]).at = now(), ('{now}'::past[])[1] = now(), ('(1,now,now,)'::t).at = now()
SELECT at = now() FROM v
SELECT word::past = now(), word::char(9)::time = localtime, timestamptz(word) = now(), date(word) = current_date FROM t
SELECT ARRAY[word]::timestamptz[] = ARRAY[now()], lower(('[' || word || ',)')::tstzrange) = now() FROM t
COMMIT
SELECT ('10:00 to' || 'day')::timestamp - current_date, pg_input_is_valid('soon', 'date'), NULL::text::date
SELECT (word || ' or never')::date FROM t -- fails
-- DDL has one time too. Only a literal freezes.
ALTER TABLE t ADD a timestamptz DEFAULT 'now', ADD b timestamptz DEFAULT 'now'::text::timestamptz, ADD c due DEFAULT 'now'
INSERT INTO t (id) VALUES (2)
SELECT id, a = b, c FROM t
ALTER TABLE t ALTER a TYPE timestamptz USING 'now', ALTER b TYPE timestamptz USING now()
SELECT a = b FROM t
CREATE INDEX ON t (a) WHERE a > 'now'
CREATE INDEX ON t ((word::date)) -- fails
-- A row that has passed a CHECK may fail it later.
CREATE TABLE sellers (id int PRIMARY KEY)
CREATE TABLE offers (id int PRIMARY KEY, ends timestamptz, seller int DEFAULT 1)
ALTER TABLE offers ADD CONSTRAINT running CHECK (ends >= now()) NOT VALID
INSERT INTO sellers VALUES (1)
INSERT INTO offers VALUES (1, now()), (2, 'infinity')
SELECT pg_sleep(0.002)
ALTER TABLE offers VALIDATE CONSTRAINT running -- fails
ALTER TABLE offers VALIDATE CONSTRAINT running, ADD number serial -- fails
ALTER TABLE offers ADD CONSTRAINT sold FOREIGN KEY (seller) REFERENCES sellers NOT VALID
ALTER TABLE offers VALIDATE CONSTRAINT running -- fails
ALTER TABLE offers VALIDATE CONSTRAINT sold, ADD UNIQUE (ends)
DELETE FROM offers WHERE id = 1
ALTER TABLE offers VALIDATE CONSTRAINT running, VALIDATE CONSTRAINT sold
