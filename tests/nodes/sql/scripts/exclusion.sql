-- Exclusion constraints.
CREATE EXTENSION btree_gist
CREATE TABLE stays (id INT PRIMARY KEY, room INT, first INT, last INT, is_off BOOL DEFAULT false, EXCLUDE USING gist (int4range(first, last) WITH &&, room WITH =) WHERE (NOT is_off))
INSERT INTO stays VALUES (1, 1, 1, 5), (2, 1, 5, 9), (3, 2, 1, 9), (4, NULL, 1, 9)
INSERT INTO stays VALUES (5, 1, 4, 6) -- fails
INSERT INTO stays VALUES (5, 1, 4, 6, true), (6, NULL, 1, 9, false)
UPDATE stays SET is_off = false WHERE id = 5 -- fails
UPDATE stays SET last = 6 WHERE id = 1 -- fails
UPDATE stays SET room = 2 WHERE id = 1 -- fails
INSERT INTO stays VALUES (7, 1, 8, 12), (8, 1, 10, 14), (9, 1, 13, 15) ON CONFLICT DO NOTHING RETURNING id
INSERT INTO stays VALUES (7, 2, 8, 12) ON CONFLICT ON CONSTRAINT stays_int4range_room_excl DO NOTHING
ALTER TABLE stays RENAME last TO until
UPDATE stays SET until = 11 WHERE id = 2 -- fails
SELECT id FROM stays WHERE room = 1 AND NOT is_off ORDER BY 1
CREATE FUNCTION book(day INT) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN INSERT INTO stays VALUES (100 + day, 2, day, day + 1); RETURN true; EXCEPTION WHEN exclusion_violation THEN RETURN false; END $$
SELECT book(3), book(30)
CREATE TABLE spans (id INT PRIMARY KEY, span INT4RANGE)
INSERT INTO spans VALUES (1, '[1,3)'), (2, '[3,5)'), (3, '[4,6)')
ALTER TABLE spans ADD CONSTRAINT apart EXCLUDE USING gist (span WITH &&) DEFERRABLE -- fails
DELETE FROM spans WHERE id = 3
ALTER TABLE spans ADD CONSTRAINT apart EXCLUDE USING gist (span WITH &&) DEFERRABLE
CREATE FUNCTION widen() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.span := NEW.span + int4range(upper(NEW.span), 20); RETURN NEW; END $$
CREATE TRIGGER widen BEFORE INSERT ON spans FOR EACH ROW EXECUTE FUNCTION widen()
UPDATE spans SET span = int4range(lower(span) + 2, upper(span) + 2)
INSERT INTO spans VALUES (3, '[6,9)') -- fails
UPDATE spans SET span = '[1,6)' WHERE id = 1 -- fails
DO $$ BEGIN INSERT INTO spans VALUES (3, '[6,9)'); END $$ -- fails
ALTER TABLE spans DROP CONSTRAINT apart
INSERT INTO spans VALUES (3, '[6,9)')
CREATE TABLE cages (id INT PRIMARY KEY, cage NUMERIC, animal TEXT, tag INT, EXCLUDE USING gist (cage WITH =, animal WITH <>), EXCLUDE (tag WITH =))
INSERT INTO cages VALUES (1, 1.0, 'lion', 1), (2, 1, 'lion', 2)
INSERT INTO cages VALUES (3, 1.00, 'zebra') -- fails
UPDATE cages SET tag = 1 WHERE id = 2 -- fails
CREATE TABLE prices (item INT, valid DATERANGE, PRIMARY KEY (item, valid WITHOUT OVERLAPS))
INSERT INTO prices VALUES (1, '[2020-01-01,2021-01-01)'), (1, '[2021-01-01,)')
INSERT INTO prices VALUES (1, '[2022-01-01,2023-01-01)') -- fails
CREATE TABLE sales (item INT, valid DATERANGE, FOREIGN KEY (item, PERIOD valid) REFERENCES prices) -- refused
DROP EXTENSION btree_gist CASCADE
INSERT INTO cages VALUES (3, 1.00, 'zebra')
