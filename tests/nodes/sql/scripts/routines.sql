CREATE TABLE p (id INT PRIMARY KEY, name TEXT UNIQUE, at TIMESTAMPTZ DEFAULT '2020-01-01 23:00')
CREATE TABLE c (id INT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, p INT REFERENCES p, v INT)
INSERT INTO p SELECT n, 'n' || n FROM generate_series(1, 30) AS n
-- Handlers see the violations of stored rows.
CREATE FUNCTION try(sql TEXT) RETURNS TEXT LANGUAGE plpgsql AS $$ BEGIN EXECUTE sql; RETURN 'done'; EXCEPTION WHEN OTHERS THEN RETURN SQLSTATE; END $$
SELECT try($$INSERT INTO p VALUES (1, 'x')$$), try($$INSERT INTO p VALUES (40, 'n2')$$), try($$INSERT INTO p VALUES (41, 'a "b", \c')$$)
SELECT try($$INSERT INTO p VALUES (42, 'a "b", \c')$$)
SELECT try('INSERT INTO c (p) VALUES (99)'), try('INSERT INTO c (p) VALUES (3)')
SELECT try('DELETE FROM p WHERE id = 3'), try('SELECT 1 / (count(*) - 1) FROM p WHERE id = 4'), try('SELECT 1 / count(*) FROM p WHERE id = 5')
-- Violations count even if a later statement mends them.
DO $$ BEGIN INSERT INTO p VALUES (50, 'n7'); DELETE FROM p WHERE id = 50; END $$ -- fails
DO $$ BEGIN INSERT INTO c (p) VALUES (51); INSERT INTO p VALUES (51); END $$ -- fails
-- Later statements see what earlier ones wrote.
CREATE FUNCTION joined() RETURNS TEXT LANGUAGE sql AS $$ INSERT INTO c (p, v) VALUES (8, 123); SELECT name FROM c JOIN p ON p.id = c.p WHERE v = 123 $$
SELECT joined()
CREATE FUNCTION pop() RETURNS INT LANGUAGE plpgsql AS $$ DECLARE m INT := (SELECT max(id) FROM p); BEGIN DELETE FROM p WHERE id = m; RETURN m; END $$
SELECT pop(), pop(), pop()
CREATE FUNCTION second() RETURNS p STABLE LANGUAGE sql AS $$ SELECT * FROM p ORDER BY id DESC LIMIT 1 OFFSET 1 $$
SELECT * FROM second()
CREATE FUNCTION find(n INT) RETURNS INT LANGUAGE plpgsql AS $$ DECLARE i INT; BEGIN SELECT id INTO i FROM c WHERE v = n; IF NOT FOUND THEN INSERT INTO c (v) VALUES (n) RETURNING id INTO i; END IF; RETURN i; END $$
SELECT find(5)
SELECT find(5)
SELECT find(6), currval('c_id_seq')
DO $$ BEGIN PERFORM setval('c_id_seq', (SELECT last_value + 10 FROM c_id_seq)); END $$
BEGIN
SELECT find(7)
ROLLBACK
CREATE PROCEDURE rename(a INT, INOUT b TEXT) LANGUAGE plpgsql AS $$ BEGIN INSERT INTO p VALUES (a, b) ON CONFLICT (id) DO UPDATE SET name = p.name || b RETURNING name INTO b; END $$
CALL rename(2, 'x')
DO $$ DECLARE b TEXT := 'y'; BEGIN CALL rename(2, b); RAISE '%', b; END $$ -- fails
-- Missing rows make this loop endless, and this chain needs many runs.
DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM p WHERE id = 9) LOOP END LOOP; END $$
DO $$ DECLARE i INT := 1; BEGIN WHILE EXISTS (SELECT FROM p WHERE id = i) LOOP i := i + 1; END LOOP; RAISE '%', i; END $$ -- fails
DO $$ BEGIN RAISE 'mine' USING ERRCODE = '57P01'; END $$ -- fails
CREATE FUNCTION abroad() RETURNS BIGINT SET TimeZone = 'Asia/Tokyo' LANGUAGE sql AS $$ SELECT count(*) FROM p WHERE at::date = '2020-01-02' $$
SELECT abroad()
CREATE FUNCTION claim() RETURNS INT LANGUAGE sql AS $$ UPDATE p SET at = NULL WHERE id = (SELECT id FROM p WHERE at IS NOT NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id $$
SELECT claim(), claim()
-- Definitions may call functions.
CREATE FUNCTION known(n INT) RETURNS BOOLEAN LANGUAGE sql AS $$ SELECT EXISTS (SELECT FROM p WHERE id = n) $$
CREATE FUNCTION inner_half(n INT) RETURNS INT IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN n / 2; END $$
CREATE FUNCTION half(n INT) RETURNS INT IMMUTABLE LANGUAGE sql AS 'SELECT public.inner_half(n)'
CREATE DOMAIN listed AS INT CHECK (known(VALUE))
CREATE TABLE d (a INT CHECK (known(a)), b INT DEFAULT find(8), h INT GENERATED ALWAYS AS (half(a)) STORED, l listed DEFAULT 1)
CREATE UNIQUE INDEX ON d (half(a))
COMMENT ON FUNCTION inner_half IS 'kept'
INSERT INTO d VALUES (20), (22)
INSERT INTO d VALUES (21) -- fails
INSERT INTO d VALUES (200) -- fails
DELETE FROM p WHERE id = 20
SELECT *, md5(a::text) FROM d
SELECT 1::listed::int
ALTER TABLE d ADD CHECK (known(b)) -- refused
CREATE AGGREGATE product(INT) (SFUNC = int4mul, STYPE = INT)
SELECT product(id) FROM p WHERE id < 6
-- An overload takes the place of a built-in function, also in a known text.
CREATE TABLE w (id INT PRIMARY KEY, s VARCHAR, v TSVECTOR)
INSERT INTO w VALUES (1, 'abc')
SELECT char_length(s) FROM w
CREATE FUNCTION char_length(VARCHAR) RETURNS INT IMMUTABLE RETURN 77
SELECT char_length(s) FROM w
ALTER TABLE w ADD CHECK (char_length(s) = 77)
CREATE TRIGGER words BEFORE INSERT ON w FOR EACH ROW EXECUTE FUNCTION tsvector_update_trigger(v, 'pg_catalog.english', s)
INSERT INTO w VALUES (2, 'cats') RETURNING *
SELECT id FROM w WHERE char_length(s) = 77
TABLE p
TABLE c
CREATE FUNCTION is_whole(t regtype) RETURNS bool LANGUAGE sql AS $$ SELECT t = ANY('{int,int8}'::regtype[]) $$
SELECT is_whole('int8'), is_whole('text')
CREATE FUNCTION is_small(t regtype) RETURNS bool RETURN t = ANY('{int2}'::regtype[]) -- refused
