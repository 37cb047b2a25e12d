CREATE TYPE size AS ENUM ('small', 'large');
CREATE TABLE kinds (name TEXT PRIMARY KEY);
CREATE TABLE goods (id SERIAL PRIMARY KEY, kind TEXT REFERENCES kinds, code TEXT UNIQUE, size size, price NUMERIC
    DEFAULT 1.5 CHECK (price > 0), picture BYTEA);
INSERT INTO kinds VALUES ('k1'), ('k2');
INSERT INTO goods (kind, code, size, picture) VALUES
    ('k1','a','small','\x00ff'),('k1','b','large',NULL),('k2','c',NULL,NULL);
ALTER TABLE goods ADD stock INT NOT NULL DEFAULT 7;
CREATE VIEW totals AS SELECT name, sum(stock) FROM kinds JOIN goods ON kind = name GROUP BY 1;
UPDATE goods SET stock = 8 WHERE code = 'c';
CREATE EXTENSION pgcrypto;
CREATE SCHEMA audit;
CREATE COLLATION audit.any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
CREATE TABLE audit.changes (id INT GENERATED ALWAYS AS IDENTITY, mark BYTEA, note TEXT COLLATE audit.any_case UNIQUE);
ALTER TABLE audit.changes ADD CONSTRAINT "a ""new"" rule" CHECK (id > 0) NOT VALID;
CREATE INDEX ON audit.changes USING hash (length(mark));
CREATE FUNCTION audit.record() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN INSERT INTO audit.changes (mark, note) VALUES (digest('x', 'sha1'), NEW.id); RETURN NEW; END $$;
CREATE TRIGGER audited AFTER INSERT ON goods FOR EACH ROW EXECUTE FUNCTION audit.record();
CREATE MATERIALIZED VIEW audit.kinds AS TABLE kinds;
CREATE ROLE clerk LOGIN PASSWORD 'from-the-release-before';
GRANT USAGE ON SCHEMA audit TO clerk;
GRANT SELECT ON audit.changes TO clerk;
CREATE DATABASE other;
