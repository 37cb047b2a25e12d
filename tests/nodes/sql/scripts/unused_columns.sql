-- A statement reads only the columns that it uses, and the others get fillers that the table's rules must not refuse.
CREATE DOMAIN postcode AS text NOT NULL CHECK (VALUE ~ '^\d+$')
CREATE TABLE wide (id int PRIMARY KEY, used text NOT NULL, flag bool NOT NULL, small smallint NOT NULL, price numeric(5, 2) NOT NULL, ratio real NOT NULL, code char(2) NOT NULL, name varchar(3) NOT NULL, data bytea NOT NULL, day date NOT NULL, at timestamptz NOT NULL, clock time NOT NULL, span interval NOT NULL, token uuid NOT NULL, doc jsonb NOT NULL, words tsvector NOT NULL, tags text[] NOT NULL, address inet NOT NULL, "per%cent" int NOT NULL, spare text)
CREATE INDEX ON wide USING gin (words)
CREATE INDEX ON wide (day, name)
INSERT INTO wide SELECT g, 'u"%s\' || g, true, 1, 2, 3, 'ab', 'n' || g % 9, '\x00', '2020-01-01', '2020-01-01Z', '10:00', '1 day', md5(g::text)::uuid, '{"a": 1}', 'a b', '{x}', '::1', g, 'spare' FROM generate_series(1, 600) g
SELECT id, md5(used) FROM wide WHERE id < 4 ORDER BY 1
SELECT md5(string_agg(used, '' ORDER BY id)) FROM wide
SELECT md5(string_agg(name || "per%cent", '' ORDER BY id)) FROM wide WHERE day = '2020-01-01' AND name = 'n1'
SELECT md5(w::text) FROM wide w WHERE id = 2
SELECT md5(j::text) FROM (wide a JOIN wide b USING (id)) j WHERE id = 2
SELECT md5(a.used), b.doc -> 'a' FROM wide a JOIN wide b ON b.id = a."per%cent" + 1 WHERE a.id = 5
SELECT count(*) FROM wide WHERE id < 9 AND words @@ 'a' AND tags && '{x}'
CREATE VIEW wide_view AS SELECT id, md5(spare) AS digest FROM wide WHERE flag
SELECT digest FROM wide_view WHERE id = 3
CREATE TABLE ruled (id int PRIMARY KEY, used text, positive int NOT NULL CHECK (positive > 0), one text, other text, email text NOT NULL UNIQUE, number text NOT NULL, zip postcode, lone int UNIQUE NULLS NOT DISTINCT, CHECK (num_nonnulls(one, other) = 1))
CREATE INDEX ON ruled ((number::int))
INSERT INTO ruled SELECT g, 'u' || g, g, 'one', NULL, 'e' || g, g, g::text, g FROM generate_series(1, 5) g
SELECT md5(used) FROM ruled ORDER BY id
SELECT md5(used) FROM ruled WHERE id = 1 FOR UPDATE
CREATE TABLE keyless (used text NOT NULL, unused text NOT NULL)
INSERT INTO keyless VALUES ('a', 'x'), ('a', 'y'), ('b', 'x')
SELECT md5(used) FROM keyless ORDER BY 1
SELECT md5(used) FROM keyless ORDER BY 1 FOR UPDATE
UPDATE ruled SET used = (SELECT max(md5(used)) FROM keyless) WHERE id = 2 RETURNING *
CREATE TABLE restricting (id int PRIMARY KEY, ruled_id int NOT NULL REFERENCES ruled ON DELETE RESTRICT)
INSERT INTO restricting VALUES (3, 3)
DELETE FROM ruled WHERE id IN (SELECT id FROM restricting) -- fails
CREATE VIEW checked AS SELECT * FROM keyless WHERE used IN (SELECT email FROM ruled) WITH CHECK OPTION
INSERT INTO checked VALUES ('e1', 'z')
MERGE INTO keyless k USING wide w ON w.id = 1 AND k.used = 'b' WHEN MATCHED THEN UPDATE SET unused = w.name RETURNING k.unused, w.span
DELETE FROM keyless USING wide WHERE wide.id = 2 AND unused = 'y' RETURNING md5(wide::text)
