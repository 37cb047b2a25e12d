-- Queries over several tables.
CREATE TABLE customers (id BIGINT PRIMARY KEY, name TEXT NOT NULL, city VARCHAR(20), since DATE)
CREATE TABLE orders (id INT PRIMARY KEY, customer BIGINT, total NUMERIC(10,2), placed TIMESTAMPTZ)
CREATE TABLE lines (o INT, n SMALLINT, good TEXT, amount INT, PRIMARY KEY (o, n))
INSERT INTO customers VALUES (1, 'Ada', 'Leeds', '2020-01-31'), (2, 'Bob', NULL, NULL), (3, 'Cy', 'Leeds', '2021-05-05')
INSERT INTO orders SELECT g, g % 4, g * 1.25, '2026-01-01Z'::timestamptz + g * interval '7 hours' FROM generate_series(1, 60) g
INSERT INTO lines SELECT o, n, 'good ' || (o * n) % 7, o + n FROM generate_series(1, 60) o, generate_series(1, 3) n
SELECT * FROM customers ORDER BY id
SELECT c.name, o.total FROM customers c JOIN orders o ON o.customer = c.id WHERE o.id = 5
SELECT c.name, o.total FROM orders o LEFT JOIN customers c ON o.customer = c.id WHERE o.id IN (4, 5, 6)
SELECT c.name, count(o.id), sum(o.total) FROM customers c FULL JOIN orders o ON o.customer = c.id GROUP BY 1
SELECT o.id, l.good FROM orders o JOIN lines l ON l.o = o.id ORDER BY o.id DESC, l.n LIMIT 5 OFFSET 2
SELECT o.id, c.name FROM orders o JOIN customers c ON c.id = o.customer WHERE c.name LIKE '%y' ORDER BY o.total DESC LIMIT 4
SELECT id FROM orders WHERE NOT EXISTS (SELECT FROM customers WHERE id = customer) AND id < 20
SELECT id, (SELECT name FROM customers WHERE id = customer) FROM orders WHERE id BETWEEN 3 AND 6
SELECT name FROM customers WHERE id = (SELECT customer FROM orders WHERE id = 7)
SELECT name FROM customers WHERE id NOT IN (SELECT customer FROM orders WHERE id < 3)
WITH big AS MATERIALIZED (SELECT * FROM orders WHERE total > 70) SELECT name, id FROM big JOIN customers USING (id)
WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r JOIN customers ON id = n) SELECT * FROM r
SELECT id, rank() OVER (PARTITION BY customer ORDER BY total DESC) FROM orders WHERE id > 50
SELECT customer FROM orders EXCEPT SELECT id FROM customers
SELECT customer, good, sum(amount) FROM orders JOIN lines ON o = id WHERE id < 5 GROUP BY ROLLUP (1, 2)
SELECT DISTINCT ON (customer) customer, id FROM orders ORDER BY customer, total DESC
SELECT name, x.* FROM customers c, LATERAL (SELECT id FROM orders WHERE customer = c.id ORDER BY id LIMIT 2) x
SELECT name FROM customers WHERE name ~* '^[ab]' OR to_tsvector('english', city) @@ to_tsquery('english', 'leed')
SELECT date_trunc('day', placed), sum(total), avg(total), min(total), count(*) FROM orders GROUP BY 1 ORDER BY 1 LIMIT 4
SELECT placed::date, count(DISTINCT customer) FROM orders GROUP BY 1 HAVING sum(total) > 200 ORDER BY 1
SELECT total * 2 + 1, total / 3, -total, total::int FROM orders WHERE total = 2.5
SELECT array_agg(id ORDER BY id), json_agg(name ORDER BY id), string_agg(name, ',' ORDER BY id) FROM customers
SELECT 1 FROM orders JOIN lines ON o = id LIMIT 1
SELECT count(*) FROM orders WHERE id = ANY('{1,2,NULL,99}')
SELECT FROM customers
SELECT now() = current_timestamp, current_date = now()::date, localtimestamp(0) IS NULL
SELECT nothing FROM customers -- fails
SELECT 1 / 0 FROM customers -- fails
SELECT * FROM missing -- fails
SELEC 1 -- fails
SELECT column_name::text, data_type::text FROM information_schema.columns WHERE table_name = 'orders' ORDER BY ordinal_position
CREATE VIEW big AS SELECT o.id, name, total FROM orders o JOIN customers c ON c.id = customer WHERE total > 60
SELECT * FROM big WHERE id = 53
CREATE OR REPLACE VIEW big AS SELECT o.id, name, total FROM orders o JOIN customers c ON c.id = customer WHERE total > 70
SELECT count(*) FROM big
DROP TABLE orders -- fails
DROP TABLE orders CASCADE
SELECT * FROM big -- fails
