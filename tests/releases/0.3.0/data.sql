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
