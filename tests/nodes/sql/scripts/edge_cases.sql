-- PostgreSQL's own suites (make sql-suites) and the random comparison have found these differences.
CREATE TABLE points (x FLOAT8 PRIMARY KEY)
CREATE TABLE marks (x FLOAT8 REFERENCES points ON UPDATE CASCADE)
INSERT INTO points VALUES ('-0')
INSERT INTO marks VALUES ('-0')
UPDATE points SET x = 0
SELECT * FROM points, marks
CREATE VIEW counted AS SELECT count(*) AS n FROM points
MERGE INTO counted USING points ON n = x WHEN MATCHED THEN DO NOTHING
CREATE TABLE alone (a INT NOT NULL NO INHERIT CHECK (a > 0) NO INHERIT)
SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'alone'::regclass
SELECT current_timestamp(9) = now(), localtime(9) = localtime
CREATE TYPE shell -- refused
CREATE TYPE pair AS (a INT, b INT)
CREATE TABLE pairs (id INT PRIMARY KEY, p pair UNIQUE, n INT)
INSERT INTO pairs VALUES (1, '(1,1)'), (2, '(2,2)')
UPDATE pairs SET p = '(1,1)' WHERE id = 2 -- fails
UPDATE pairs SET p = '(3,3)', n = 1 WHERE id = 2
SELECT * FROM pairs
CREATE TABLE letters (k "char" PRIMARY KEY, other "char" REFERENCES letters)
INSERT INTO letters VALUES ('a', 'a')
INSERT INTO letters VALUES ('b', 'c') -- fails
CREATE VIEW ring AS WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n FROM r) CYCLE n SET seen TO 'y' DEFAULT 'n' USING way SELECT n FROM r -- refused
SELECT count(*) FROM pg_views WHERE schemaname = 'public'
SELECT timestamp '10:30 today' - timestamp 'yesterday 09:00'
