-- The shards must not assume that a collation orders or compares as bytes do.
CREATE COLLATION natural_sort (provider = icu, locale = 'und-u-kn-true')
CREATE COLLATION IF NOT EXISTS natural_sort FROM "C"
CREATE COLLATION ports FROM "C"
CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)
CREATE TABLE ports (name VARCHAR(9) COLLATE natural_sort PRIMARY KEY, label TEXT COLLATE natural_sort UNIQUE, raw TEXT COLLATE ports CHECK (label < 'Z'))
INSERT INTO ports VALUES ('e10', 'b', 'b'), ('e9', 'A', 'Ä'), ('E2', 'ä', 'a'), ('e09', 'C', 'ß')
SELECT name FROM ports ORDER BY name LIMIT 2
SELECT name FROM ports ORDER BY label || '' DESC
SELECT name FROM ports ORDER BY label COLLATE "C" LIMIT 2
SELECT raw FROM ports ORDER BY raw COLLATE natural_sort LIMIT 2
SELECT label, count(*) FROM ports GROUP BY 1 ORDER BY 1
SELECT min(name), max(label) FROM ports
SELECT name FROM ports WHERE name > 'e9' OR label BETWEEN 'a' AND 'az'
SELECT name FROM ports WHERE label < 'b'
SELECT name, upper(label), lower(raw) FROM ports WHERE name IN ('e9', 'E2') AND name LIKE '__'
SELECT upper(raw COLLATE pg_c_utf8), lower(raw COLLATE pg_c_utf8), raw COLLATE pg_c_utf8 ILIKE 'ä', raw NOT ILIKE 'A%' FROM ports
SELECT upper(raw COLLATE pg_unicode_fast) FROM ports
SELECT name FROM ports WHERE label = raw -- fails
CREATE DOMAIN login AS TEXT COLLATE any_case
CREATE TABLE users (name VARCHAR(9) COLLATE any_case PRIMARY KEY, alias login UNIQUE, exact login COLLATE "default", list TEXT[] COLLATE any_case UNIQUE)
INSERT INTO users VALUES ('Ada', 'x', 'x', '{a}'), ('Äl', 'Y', 'X', NULL)
INSERT INTO users VALUES ('ADA') -- fails
INSERT INTO users VALUES (U&'a\0308l') -- fails
INSERT INTO users VALUES ('eve', 'y') -- fails
INSERT INTO users (name, list) VALUES ('eve', '{A}') -- fails
INSERT INTO users VALUES ('ada'), ('al') ON CONFLICT DO NOTHING
SELECT name FROM users WHERE name = 'äL' AND alias IN ('y', 'z')
SELECT name FROM users WHERE name LIKE 'AD%' OR name COLLATE "C" = 'AL'
SELECT name FROM users WHERE exact = 'x'
CREATE TABLE visits (id INT PRIMARY KEY, name VARCHAR(9) COLLATE any_case REFERENCES users ON DELETE CASCADE, word TEXT UNIQUE)
INSERT INTO visits VALUES (1, 'ADA', 'ada'), (2, 'ada', 'ADA'), (3, 'äl', 'c')
INSERT INTO visits VALUES (4, 'eve') -- fails
UPDATE visits SET name = 'eve' WHERE id = 3 -- fails
UPDATE visits SET name = 'AL' WHERE id = 3
SELECT ('2020-01-0' || length(name) || left(name, 0))::date FROM visits
CREATE FUNCTION visits_of(who TEXT) RETURNS int8 LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT count(*) FROM visits WHERE word = who); END $$
SELECT visits_of(name), visits_of('ada') FROM users
SELECT count(DISTINCT name), count(nullif(name, 'Ada')) FROM visits
SELECT count(*) FROM visits GROUP BY name ORDER BY 1
SELECT id, alias FROM visits JOIN users USING (name) WHERE id < 3 ORDER BY 1
SELECT id FROM visits JOIN users ON word = users.name WHERE alias = 'X' ORDER BY 1
SELECT id FROM visits WHERE word COLLATE any_case = 'Ada' ORDER BY 1
ALTER TABLE visits ALTER word TYPE TEXT COLLATE any_case -- fails
CREATE UNIQUE INDEX ON visits (word COLLATE any_case) -- fails
DELETE FROM users WHERE name = 'aDA'
ALTER TABLE visits ALTER word TYPE TEXT COLLATE any_case
INSERT INTO visits VALUES (5, NULL, 'C') -- fails
DROP COLLATION any_case -- fails
DROP COLLATION any_case, natural_sort, ports CASCADE
SELECT * FROM visits
