-- Equal values with different texts collide.
CREATE DOMAIN amounts AS numeric[]
CREATE TABLE u (id int PRIMARY KEY, q tsquery UNIQUE, qs tsquery[] UNIQUE, a amounts[] UNIQUE)
INSERT INTO u VALUES (1, 'a:A & b:*', '{a:B}', '{"{1.0}"}')
INSERT INTO u (id, q) VALUES (2, 'a & b') -- fails
INSERT INTO u (id, qs) VALUES (3, '{a}') -- fails
INSERT INTO u (id, a) VALUES (4, '{"{1.00}"}') -- fails
INSERT INTO u VALUES (5, 'aA & b', '{aB}', '{"{1.01}"}')
-- A NaN in the embedded database's GiST index hides no other row.
CREATE TABLE p (at point)
CREATE INDEX ON p USING gist (at)
INSERT INTO p SELECT unnest('{"(0,0)","(-3,4)","(1e300,Infinity)","(Infinity,1e300)","(NaN,NaN)"}'::point[]) FROM generate_series(1, 20)
SELECT count(*) FROM p WHERE at <@ box '(-10,-10),(10,10)'
SELECT count(*) FROM p WHERE at <@ box '(-10,-10),(10,10)'
SELECT count(*) FROM p WHERE at <@ box '(-10,-10),(10,10)'
SELECT count(*) FROM p WHERE at <@ box '(-10,-10),(10,10)'
