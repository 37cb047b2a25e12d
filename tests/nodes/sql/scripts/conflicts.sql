-- Writes that depend on rows which the statement does not name, and constraints that are checked later.
CREATE TABLE u (id INT PRIMARY KEY, e TEXT UNIQUE, n INT)
INSERT INTO u VALUES (1, 'a', 5), (2, 'b', 5)
-- Each of these would fail if its rows were inserted.
INSERT INTO u VALUES (1, '', 6), (2, '', 7) ON CONFLICT (id) DO UPDATE SET n = excluded.n
INSERT INTO u VALUES (1, 'a', 0), (1, 'a', 1) ON CONFLICT (id) DO UPDATE SET n = excluded.n WHERE excluded.n > u.n
INSERT INTO u VALUES (1, 'a', 0) ON CONFLICT (id) DO UPDATE SET n = u.n + 1 RETURNING 10 / n
INSERT INTO u SELECT 1, 'b', n FROM u WHERE id = 2 ON CONFLICT (id) DO UPDATE SET n = excluded.n
INSERT INTO u VALUES (3, '', 6), (4, '', 7) ON CONFLICT (id) DO UPDATE SET n = excluded.n -- fails
INSERT INTO u VALUES (1, 'a', 0), (1, 'a', 1) ON CONFLICT (id) DO UPDATE SET n = excluded.n -- fails
INSERT INTO u VALUES (NULL, 'a', 0) ON CONFLICT (e) DO NOTHING -- fails
SELECT * FROM u
CREATE TABLE p (a INT, b INT, PRIMARY KEY (a, b))
CREATE TABLE c (id INT UNIQUE, a INT, b INT, FOREIGN KEY (a, b) REFERENCES p MATCH FULL DEFERRABLE)
INSERT INTO c VALUES (1)
INSERT INTO c VALUES (1, 1) ON CONFLICT DO NOTHING
INSERT INTO c VALUES (2, 1) ON CONFLICT DO NOTHING -- fails
BEGIN
SAVEPOINT s
SET CONSTRAINTS ALL DEFERRED
INSERT INTO c VALUES (3, 1, 1)
ROLLBACK TO s
INSERT INTO c VALUES (3, 1, 1) -- fails
ROLLBACK TO s
SET CONSTRAINTS ALL DEFERRED
INSERT INTO c VALUES (3, 1, 1)
INSERT INTO p VALUES (1, 1)
COMMIT
BEGIN
SET CONSTRAINTS public.c_a_b_fkey IMMEDIATE
INSERT INTO c VALUES (4, 7, 7) -- fails
ROLLBACK
BEGIN
SET CONSTRAINTS c_a_b_fkey DEFERRED
DELETE FROM p
COMMIT -- fails
SELECT * FROM c JOIN p USING (a, b)
-- A check that has passed is due again if a rollback takes away the parent that it found.
BEGIN
SET CONSTRAINTS ALL DEFERRED
INSERT INTO c VALUES (5, 1, 1)
INSERT INTO c VALUES (6, 6, 6)
INSERT INTO c VALUES (7, 1, 1)
SAVEPOINT s
INSERT INTO p VALUES (6, 6)
SET CONSTRAINTS ALL IMMEDIATE
ROLLBACK TO s
SET CONSTRAINTS ALL IMMEDIATE -- fails
ROLLBACK TO s
COMMIT -- fails
CREATE TABLE places (id INT PRIMARY KEY, place INT UNIQUE DEFERRABLE)
INSERT INTO places SELECT g, g FROM generate_series(1, 9) g
UPDATE places SET place = 10 - place
UPDATE places SET place = 1 WHERE id = 1 -- fails
SELECT * FROM places WHERE place = 1
