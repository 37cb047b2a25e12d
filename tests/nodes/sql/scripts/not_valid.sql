-- NOT VALID spares the existing rows, and checks the new ones.
CREATE TABLE p (id int PRIMARY KEY)
CREATE TABLE t (id int PRIMARY KEY, a int, b int, p int, note text)
INSERT INTO p VALUES (1), (2)
INSERT INTO t VALUES (1, 1, 1, 1), (2, -1, 1, 1), (3, 1, NULL, 1), (4, 1, 1, 9), (5, -1, NULL, 9)
ALTER TABLE t ADD CONSTRAINT f FOREIGN KEY (p) REFERENCES p NOT VALID
INSERT INTO t VALUES (6, 1, 1, 9) -- fails
UPDATE t SET p = 9 WHERE id IN (1, 4) -- fails
UPDATE t SET p = 10 - p WHERE id IN (1, 4) -- fails
UPDATE t SET p = 9, note = 'same' WHERE id = 4
DELETE FROM p WHERE id = 1 -- fails
ALTER TABLE t ADD CONSTRAINT n NOT NULL b NOT VALID
INSERT INTO t VALUES (6, 1, NULL, 1) -- fails
UPDATE t SET note = 'x' WHERE id = 3 -- fails
ALTER TABLE t ADD CONSTRAINT c CHECK (a > 0) NOT VALID
INSERT INTO t VALUES (6, 0, 1, 1) -- fails
UPDATE t SET note = 'x' WHERE id = 2 -- fails
INSERT INTO t VALUES (6, 1, 1, 2)
SELECT id, b FROM t ORDER BY b DESC, id LIMIT 3
SELECT id, rank() OVER (ORDER BY id) FROM t WHERE b IS NULL OR a < 0
ALTER TABLE t VALIDATE CONSTRAINT c -- fails
ALTER TABLE t VALIDATE CONSTRAINT n -- fails
ALTER TABLE t VALIDATE CONSTRAINT f -- fails
ALTER TABLE t ALTER b SET NOT NULL -- fails
-- Other passes spare them too.
CREATE INDEX ON t (b)
ALTER TABLE t ALTER a TYPE numeric, ALTER b TYPE bigint, ALTER p TYPE bigint
ALTER TABLE t ADD s serial, ADD CONSTRAINT never CHECK (id < 0) NOT VALID
ALTER TABLE t DROP s, DROP CONSTRAINT never
SELECT conname, convalidated, pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 't'::regclass
DELETE FROM t WHERE id = 5 RETURNING *
-- A rollback brings the violating rows back.
BEGIN
SAVEPOINT s
ALTER TABLE t VALIDATE CONSTRAINT f -- fails
ROLLBACK TO s
UPDATE t SET a = 1, b = 1, p = 1
ALTER TABLE t VALIDATE CONSTRAINT c, VALIDATE CONSTRAINT n, VALIDATE CONSTRAINT f
ROLLBACK
SELECT * FROM t
BEGIN
UPDATE t SET a = 1, b = 1, p = 1
CREATE TABLE u (a int, p int)
INSERT INTO u VALUES (0, 1), (1, 9)
ALTER TABLE u ADD CONSTRAINT c CHECK (a > 0) NOT VALID, ADD CONSTRAINT f FOREIGN KEY (p) REFERENCES p NOT VALID
SAVEPOINT s
ALTER TABLE u VALIDATE CONSTRAINT c -- fails
ROLLBACK TO s
COMMIT
UPDATE u SET a = a + 1, p = p
ALTER TABLE u VALIDATE CONSTRAINT f, ADD UNIQUE (a) -- fails
ALTER TABLE t VALIDATE CONSTRAINT c, VALIDATE CONSTRAINT f
ALTER TABLE t VALIDATE CONSTRAINT n
SELECT conrelid::regclass::text, conname, convalidated FROM pg_constraint WHERE length(conname) = 1
UPDATE t SET a = 0 WHERE id = 1 -- fails
UPDATE t SET b = NULL WHERE id = 1 -- fails
CREATE DOMAIN d AS int
ALTER DOMAIN d ADD CHECK (VALUE > 0) NOT VALID -- refused
