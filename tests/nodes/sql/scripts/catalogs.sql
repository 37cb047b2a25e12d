-- The catalogs keep what a definition says, although the embedded database creates each object again from its script.
CREATE TYPE size AS ENUM ('s', 'l')
ALTER TYPE size ADD VALUE 'm' AFTER 's'
ALTER TYPE size ADD VALUE 'xs' BEFORE 's'
ALTER TYPE size ADD VALUE 'ml' BEFORE 'l'
ALTER TYPE size ADD VALUE 'xxs' BEFORE 'xs'
CREATE TABLE shirts (id INT PRIMARY KEY, size size DEFAULT 'ml', like_id INT, who TEXT)
INSERT INTO shirts VALUES (1, DEFAULT, 1), (2, 'xs', 1), (3, 'l', 1)
SELECT enumlabel, enumsortorder FROM pg_enum WHERE enumtypid = 'size'::regtype
SELECT id FROM shirts ORDER BY size
ALTER TABLE shirts ADD CONSTRAINT c CHECK (id > 0) NOT VALID, ADD CONSTRAINT n NOT NULL size NOT VALID, ADD CONSTRAINT f FOREIGN KEY (like_id) REFERENCES shirts NOT VALID
COMMENT ON CONSTRAINT c ON shirts IS 'positive'
CREATE INDEX doubled ON shirts ((id * 2))
SELECT conname, convalidated FROM pg_constraint WHERE conrelid = 'shirts'::regclass
INSERT INTO shirts VALUES (0) -- fails
INSERT INTO shirts VALUES (4, NULL) -- fails
INSERT INTO shirts VALUES (4, 's', 9) -- fails
ALTER TABLE shirts VALIDATE CONSTRAINT c, VALIDATE CONSTRAINT n, VALIDATE CONSTRAINT f
SELECT conname, convalidated FROM pg_constraint WHERE conrelid = 'shirts'::regclass
ALTER TABLE shirts CLUSTER ON doubled, ALTER who SET STATISTICS 5
ALTER INDEX doubled ALTER 1 SET STATISTICS 7
SELECT indexrelid::regclass::text FROM pg_index WHERE indisclustered
SELECT attname, attstattarget FROM pg_attribute WHERE attstattarget > 0
-- PostgreSQL would take these rows, and then fail to read them.
ALTER TABLE shirts ADD share INT GENERATED ALWAYS AS (1 / (id - 1)) VIRTUAL -- refused
CREATE TABLE shares (n INT, share INT GENERATED ALWAYS AS (1 / n) VIRTUAL)
INSERT INTO shares VALUES (0) -- refused
