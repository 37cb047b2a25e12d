-- After a run with over 1,000 reports, the next one tries to do without them
-- (docs/architecture/sql.md#functions-and-triggers).
CREATE TABLE items (id SERIAL PRIMARY KEY, n INT)
CREATE TABLE audit (id SERIAL PRIMARY KEY, n INT)
CREATE TABLE rates (n INT PRIMARY KEY, rate INT)
INSERT INTO rates VALUES (0, 10), (1, 20), (2, 30)
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO audit (n) VALUES (NEW.n); IF NEW.id BETWEEN 1500 AND 1520 THEN UPDATE rates SET rate = rate + 1 WHERE n = NEW.id % 3; END IF; RETURN NULL; END $$
CREATE TRIGGER note AFTER INSERT OR UPDATE ON items FOR EACH ROW EXECUTE FUNCTION note()
INSERT INTO items (n) SELECT generate_series(1, 1100)
-- Only the true values of the sequence lead to the lookups, so a run without reports meets them first.
INSERT INTO items (n) SELECT generate_series(1, 1100)
TABLE rates
UPDATE items SET n = n + 1 WHERE id > 1000
INSERT INTO items SELECT n, n FROM generate_series(2000, 3100) AS n ON CONFLICT DO NOTHING
TABLE rates
SELECT count(*), sum(id), sum(n) FROM items
SELECT count(*), sum(id), sum(n) FROM audit
-- The profile of the first execution is too large for the second, and too small for the third.
UPDATE items SET n = 0 WHERE id = 1
UPDATE items SET n = 0 WHERE id = 0
UPDATE items SET n = 0 WHERE id = 1500
SELECT max(id), (SELECT sum(rate) FROM rates), nextval('audit_id_seq') FROM audit
INSERT INTO items SELECT n, n FROM generate_series(3100, 4200) AS n -- fails
-- Loading rows fires no trigger, in whichever way it is enabled.
ALTER TABLE items ENABLE ALWAYS TRIGGER note
UPDATE items SET n = 1 WHERE id = 1500
ALTER TABLE items ENABLE REPLICA TRIGGER note
UPDATE items SET n = 2 WHERE id = 1500
SELECT count(*), (SELECT sum(rate) FROM rates) FROM audit
-- PostgreSQL keeps the plan of a key's action, which the next statement must see too.
CREATE TABLE owners (id int PRIMARY KEY)
CREATE TABLE pets (id int PRIMARY KEY, owner int REFERENCES owners ON DELETE CASCADE)
CREATE TABLE farewells (owner int)
CREATE FUNCTION farewell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO farewells VALUES (OLD.id); RETURN OLD; END $$
CREATE TRIGGER farewell BEFORE DELETE ON owners FOR EACH ROW EXECUTE FUNCTION farewell()
INSERT INTO owners SELECT generate_series(1, 2300)
INSERT INTO pets SELECT n, n * 100 FROM generate_series(1, 23) AS n
DELETE FROM owners WHERE id <= 1100
DELETE FROM owners WHERE id <= 2200
SELECT id, (SELECT count(*) FROM farewells) FROM pets
