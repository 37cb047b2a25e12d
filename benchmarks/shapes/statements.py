"""Defines the shapes: the kinds of statements and transactions that a ticket shop and a web shop send every day.

tables.py has their tables, and values.py the values of their placeholders.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Shape:
    """One statement, or a transaction from BEGIN to COMMIT, whose statements are sent one by one."""

    name: str
    text: str
    setup: str = ""  # it runs before each execution, with the same values, and is not timed
    sqlstate: str = ""  # the statement must fail with it
    in_one_request: bool = False  # REST and the client send the whole transaction at once
    needs_session: bool = False  # REST and the client cannot run it


def repeated(part: str, times: int, separator: str = ", ") -> str:
    """Repeats a part of a statement, with the numbers from 0 in place of its `#`."""
    return separator.join(part.replace("#", str(index)) for index in range(times))


NEW_CART = f"""INSERT INTO carts VALUES (:new, :customer, :now);
    INSERT INTO cart_items (cart_id, product_id, quantity) VALUES {repeated("(:new, :product_#, 1)", 3)}"""
LISTED = "EXISTS (SELECT 1 FROM offers f WHERE f.product_id = p.id AND f.channel_id = 1 AND f.listed LIMIT 1)"

# fmt: off
READS = [
    Shape("read by key", "SELECT * FROM orders WHERE id = :order"),
    Shape("read by key, with a new text", "SELECT total AS total_{number} FROM orders WHERE id = :order"),
    Shape("read by a unique UUID", "SELECT * FROM customers WHERE token = :token LIMIT 21"),
    Shape("read by an expression's index", "SELECT id, email FROM customers WHERE lower(name) = :name"),
    Shape("session that has not expired", "SELECT * FROM sessions WHERE key = :key AND expires > now() LIMIT 21"),
    Shape("whole small table, sorted", "SELECT * FROM categories WHERE id <> :category ORDER BY name"),
    Shape("IN list of 25 keys", f"SELECT * FROM orders WHERE id IN ({repeated(':order_#', 25)}) ORDER BY id"),
    Shape("= ANY (array), by an index", "SELECT * FROM lines WHERE order_id = ANY (:orders) ORDER BY id"),
    Shape("index and join", """
        SELECT l.*, o.code FROM lines l JOIN orders o ON o.id = l.order_id WHERE l.order_id = :order ORDER BY l.id"""),
    Shape("index and join, with a task's id in a comment", """
        SELECT /* taskid={number} */ l.*, o.code FROM lines l JOIN orders o ON o.id = l.order_id WHERE l.order_id =
        :order ORDER BY l.id"""),
    Shape("join of four tables", """
        SELECT i.quantity, p.name, u.email FROM cart_items i JOIN carts c ON c.id = i.cart_id JOIN customers u ON u.id
        = c.customer_id JOIN products p ON p.id = i.product_id WHERE i.cart_id = :cart ORDER BY i.id"""),
    Shape("prefetch with a tenant's filter", """
        SELECT l.* FROM lines l JOIN orders o ON o.id = l.order_id JOIN shows s ON s.id = o.show_id WHERE
        s.tenant_id = 1 AND l.order_id IN (:order, :order_1) ORDER BY l.id"""),
    Shape("view", "SELECT * FROM paid_orders WHERE id = :order"),
    Shape("function that reads", "SELECT id, total - paid(id) FROM orders WHERE id = :order"),
    Shape("small subquery", """
        SELECT s.* FROM shows s WHERE s.id = :show AND s.tenant_id IN (SELECT m.tenant_id FROM members m WHERE
        m.user_id = :user)"""),
    Shape("page of ids, scalar subqueries", f"""
        SELECT o.id, (SELECT count(l.id) FROM lines l WHERE l.order_id = o.id AND NOT l.void GROUP BY l.order_id),
        o.total - coalesce((SELECT sum(y.amount) FROM payments y WHERE y.order_id = o.id AND y.state IN ('done',
        'back') GROUP BY y.order_id), 0) FROM orders o WHERE o.id IN ({repeated(":order_#", 25)}) ORDER BY 1"""),
    Shape("EXISTS filter, first page", f"""
        SELECT p.id, p.name FROM products p WHERE p.id > :count AND {LISTED} ORDER BY p.name, p.id LIMIT 21"""),
    Shape("NOT EXISTS in a range", """
        SELECT o.id FROM orders o WHERE o.placed >= :placed AND o.placed < :placed::timestamptz + interval '1 hour'
        AND NOT EXISTS (SELECT 1 FROM payments y WHERE y.order_id = o.id AND y.state = 'back') ORDER BY 1"""),
    Shape("a time in a grouped EXISTS", """
        SELECT s.id, count(t.id), EXISTS (SELECT 1 FROM members m WHERE m.id = s.id AND (m.user_id = 0 OR s.starts >
        :now::timestamptz) LIMIT 1) FROM shows s LEFT JOIN tenants t ON t.id = s.tenant_id WHERE s.id = :show
        GROUP BY s.id"""),
    Shape("LATERAL with LIMIT", f"""
        SELECT o.id, l.guest FROM orders o, LATERAL (SELECT guest FROM lines WHERE order_id = o.id ORDER BY id DESC
        LIMIT 1) l WHERE o.id IN ({repeated(":order_#", 10)}) ORDER BY 1"""),
    Shape("CTE", """
        WITH sums AS (SELECT order_id, sum(price) AS due FROM lines WHERE order_id = :order GROUP BY 1) SELECT o.code,
        s.due FROM sums s JOIN orders o ON o.id = s.order_id"""),
    Shape("recursive CTE, small table", """
        WITH RECURSIVE tree AS (SELECT id, name FROM categories WHERE id = :category UNION ALL SELECT c.id, c.name FROM
        categories c JOIN tree t ON c.parent_id = t.id) SELECT * FROM tree ORDER BY id"""),
    Shape("UNION ALL", """
        SELECT 'line', price FROM lines WHERE order_id = :order UNION ALL SELECT 'payment', -amount FROM payments WHERE
        order_id = :order ORDER BY 1, 2"""),
    Shape("window function", f"""
        SELECT id, row_number() OVER (PARTITION BY order_id ORDER BY id), sum(price) OVER (ORDER BY id) FROM lines
        WHERE order_id IN ({repeated(":order_#", 10)}) ORDER BY id"""),
    Shape("DISTINCT ON", f"""
        SELECT DISTINCT ON (product_id) product_id, price FROM offers WHERE product_id IN
        ({repeated(":product_#", 10)}) ORDER BY product_id, price"""),
    Shape("keyset page", """
        SELECT * FROM orders WHERE (placed, id) > (:placed, :order) ORDER BY placed, id LIMIT 25"""),
    Shape("page by OFFSET", "SELECT * FROM orders ORDER BY id DESC LIMIT 25 OFFSET :item"),
    Shape("a parent's newest 25, joined", """
        SELECT g.*, m.tenant_id FROM logs g JOIN shows s ON s.id = g.show_id LEFT JOIN members m ON m.id = g.user_id
        WHERE g.show_id = :show AND NOT (g.action IN ('a', 'b')) ORDER BY g.at DESC, g.id DESC LIMIT 25"""),
    Shape("500 rows of a range", "SELECT * FROM lines WHERE id > :order ORDER BY id LIMIT 500"),
    Shape("paginator's count by an index", "SELECT count(*) FROM orders WHERE tenant_id = 1 AND show_id = :show"),
    Shape("aggregates of a large table", """
        SELECT state, count(*), sum(total) FROM orders WHERE total > :count GROUP BY state ORDER BY state"""),
    Shape("stock count: join, GROUP BY", """
        SELECT o.state, l.item_id, count(*) FROM lines l JOIN orders o ON o.id = l.order_id WHERE l.tenant_id = 1
        AND NOT l.void AND o.show_id IN (:show) AND o.state IN ('n', 'p') AND l.item_id IN (:item, :item_1) GROUP
        BY 1, 2 ORDER BY 1, 2"""),
    Shape("sort by a child's min()", f"""
        SELECT p.id, min(v.price) FILTER (WHERE v.channel_id = 1) FROM products p LEFT JOIN offers v ON v.product_id
        = p.id WHERE p.id > :count AND {LISTED} GROUP BY p.id ORDER BY 2, 1 LIMIT 21"""),
    Shape("date functions, one row", """
        SELECT extract(year FROM placed), to_char(placed AT TIME ZONE 'Europe/Berlin', 'DD.MM. HH24:MI'),
        (placed + interval '14 days')::date FROM orders WHERE id = :order"""),
    Shape("date_trunc over a range", """
        SELECT date_trunc('hour', placed), count(*), sum(total) FROM orders WHERE placed BETWEEN :placed AND
        :placed::timestamptz + interval '6 hours' GROUP BY 1 ORDER BY 1"""),
    Shape("text functions and CASE, one row", """
        SELECT upper(code) || '-' || lpad(id::text, 8, '0'), split_part(email, '@', 2), CASE WHEN state = 'p' THEN
        round(total * 1.19, 2) ELSE 0 END FROM orders WHERE id = :order"""),
    Shape("JSON operator, one row", "SELECT id FROM members WHERE user_id = :user AND (rights -> 'read') = 'true'"),
    Shape("JSON containment, no index", "SELECT id FROM customers WHERE profile @> :json ORDER BY id LIMIT 20"),
    Shape("children as JSON", """
        SELECT o.id, jsonb_agg(jsonb_build_object('id', l.id, 'guest', l.guest) ORDER BY l.id) FROM orders o JOIN
        lines l ON l.order_id = o.id WHERE o.id = :order GROUP BY o.id"""),
    Shape("array overlap, no index", "SELECT count(*) FROM customers WHERE tags && :tags"),
    Shape("array_agg and string_agg", """
        SELECT array_agg(id ORDER BY id), string_agg(guest, ', ' ORDER BY id) FROM lines WHERE order_id = :order"""),
    Shape("search: OR of IN (icontains)", """
        SELECT o.id FROM orders o WHERE o.show_id = :show AND (o.id IN (SELECT u.id FROM orders u WHERE
        upper(u.email::text) LIKE upper(:pattern)) OR o.id IN (SELECT u.order_id FROM lines u WHERE
        upper(u.guest::text) LIKE upper(:pattern))) ORDER BY o.placed DESC LIMIT 25"""),
    Shape("SELECT without a table", "SELECT :new::bigint"),
    Shape("exists() by an index", "SELECT 1 AS a FROM orders WHERE show_id = :show AND state = 'n' LIMIT 1"),
    Shape("latest() of a large table", "SELECT * FROM logs WHERE at < :placed ORDER BY at DESC, id DESC LIMIT 1"),
    Shape("OR of two keys", "SELECT * FROM customers WHERE id = :customer OR email = :email"),
    Shape("regular expression, no index", "SELECT id FROM customers WHERE name ~* :name ORDER BY id LIMIT 10"),
    Shape("distinct() over a join, first page", """
        SELECT DISTINCT o.id, o.code FROM orders o JOIN lines l ON l.order_id = o.id WHERE l.item_id = :item
        ORDER BY o.id LIMIT 20"""),
    Shape("parents without children, first page", """
        SELECT o.id FROM orders o LEFT JOIN payments y ON y.order_id = o.id WHERE y.id IS NULL AND o.id > :order
        ORDER BY o.id LIMIT 20"""),
    Shape("counts with FILTER", """
        SELECT count(*) FILTER (WHERE state = 'n'), count(*) FILTER (WHERE state = 'p') FROM orders
        WHERE show_id = :show"""),
    Shape("Django's list of tables", """
        SELECT c.relname::text FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE c.relkind = 'v' AND n.nspname = 'public' AND pg_catalog.pg_table_is_visible(c.oid)
        AND c.relname !~ '^pg_stat_statements' AND c.relname::text <> :text ORDER BY 1"""),
    Shape("full-text search with GIN", """
        SELECT p.id, ts_rank(p.words, to_tsquery('simple', :prefix)) FROM products p WHERE p.words @@
        to_tsquery('simple', :prefix) ORDER BY 2 DESC, 1 LIMIT 21"""),
]
WRITES = [
    Shape("INSERT", "INSERT INTO payments VALUES (:new, :order, 'new', :price)"),
    Shape("INSERT with unique columns, RETURNING", """
        INSERT INTO customers (token, email, name, tags, profile) VALUES (:uuid, :text, :text_1, :tags, :json)
        RETURNING id"""),
    Shape("INSERT with a foreign key", "INSERT INTO carts VALUES (:new, :customer, :now)"),
    Shape("INSERT of a duplicate", "INSERT INTO sessions VALUES (:key, :text, :now)", sqlstate="23505"),
    Shape("INSERT, table with GIN", "INSERT INTO products (name, words) VALUES (:text, NULL) RETURNING name"),
    Shape("INSERT from a SELECT", """
        INSERT INTO logs SELECT :new, show_id, NULL, id, :now, 'seen' FROM orders WHERE id = :order"""),
    Shape("bulk INSERT of 100 rows, VALUES", f"""
        INSERT INTO logs VALUES {repeated("(:new_#, NULL, :user_#, :order_#, :now, 'mailed')", 100)} RETURNING id"""),
    Shape("bulk INSERT of 25 rows, unnest", """
        INSERT INTO stock_changes (product_id, units) SELECT * FROM unnest((:orders)::bigint[], (:orders)::integer[])
        RETURNING id"""),
    Shape("upsert of a counter", """
        INSERT INTO counters VALUES (:word, 1) ON CONFLICT (name) DO UPDATE SET hits = counters.hits + 1
        RETURNING hits"""),
    Shape("bulk upsert of 20 rows", f"""
        INSERT INTO sessions VALUES {repeated("(:key_#, :text, '2030-01-01Z')", 20)} ON CONFLICT (key) DO UPDATE SET
        data = excluded.data"""),
    Shape("ON CONFLICT DO NOTHING", "INSERT INTO sessions VALUES (:key, :text, :now) ON CONFLICT DO NOTHING"),
    Shape("UPDATE by key, RETURNING", "UPDATE orders SET total = total + :price WHERE id = :order RETURNING total"),
    Shape("UPDATE of all columns, as save() sends it", """
        UPDATE customers SET token = :token, email = :email, name = :name, tags = :tags, profile = :json, seen = :now
        WHERE id = :customer"""),
    Shape("UPDATE by an index", "UPDATE lines SET price = :price WHERE order_id = :order"),
    Shape("UPDATE of JSON and an array", """
        UPDATE customers SET profile = jsonb_set(profile, '{visits}', to_jsonb(:count::int)), tags =
        array_append(tags, :word) WHERE id = :customer"""),
    Shape("UPDATE from a subquery", """
        UPDATE orders o SET total = (SELECT sum(price) FROM lines WHERE order_id = o.id) WHERE id = :order"""),
    Shape("UPDATE, table with GIN", """
        UPDATE products SET words = to_tsvector('simple', 'thing ' || :word || ' ' || :text) WHERE id = :product"""),
    Shape("UPDATE whose trigger writes", "UPDATE stock SET units = units - :count WHERE product_id = :product"),
    Shape("UPDATE from a join", """
        UPDATE lines l SET guest = o.code FROM orders o WHERE o.id = l.order_id AND o.id = :order"""),
    Shape("UPDATE that finds no row", "UPDATE lines SET void = true WHERE order_id = :new"),
    Shape("MERGE of a counter", """
        MERGE INTO counters c USING (SELECT :word::text AS name) s ON c.name = s.name WHEN MATCHED THEN UPDATE SET
        hits = hits + 1 WHEN NOT MATCHED THEN INSERT VALUES (s.name, 1)"""),
    Shape("bulk UPDATE of 20 rows, CASE", f"""
        UPDATE offers SET price = (CASE {repeated("WHEN id = :product_# THEN :price_#", 20, " ")} ELSE NULL
        END)::numeric(12, 2) WHERE id IN ({repeated(":product_#", 20)})"""),
    Shape("job queue: SKIP LOCKED", """
        UPDATE jobs SET state = 'done' WHERE id = (SELECT id FROM jobs WHERE state = 'ready' ORDER BY id LIMIT 1 FOR
        UPDATE SKIP LOCKED) RETURNING id, arguments""", setup="INSERT INTO jobs VALUES (:new, 'ready', :json)"),
    Shape("DELETE by key", "DELETE FROM sessions WHERE key = :text",
          setup="INSERT INTO sessions VALUES (:text, '', :now)"),
    Shape("DELETE of 10 expired rows", "DELETE FROM sessions WHERE expires <= :now",
          setup=f"INSERT INTO sessions VALUES {repeated("(:text_#, '', :now)", 10)}"),
    Shape("DELETE that cascades", "DELETE FROM carts WHERE id = :new", setup=NEW_CART),
    Shape("CTE that moves rows", """
        WITH gone AS (DELETE FROM cart_items WHERE cart_id = :new RETURNING product_id, quantity) INSERT INTO
        stock_changes (product_id, units) SELECT product_id, quantity FROM gone ORDER BY 1""", setup=NEW_CART),
]
TRANSACTIONS = [
    Shape("transaction: three reads", """
        BEGIN; SELECT * FROM orders WHERE id = :order; SELECT * FROM lines WHERE order_id = :order ORDER BY id;
        SELECT * FROM payments WHERE order_id = :order ORDER BY id; COMMIT""", in_one_request=True),
    Shape("transaction: transfer", """
        BEGIN; UPDATE payments SET amount = amount - :price WHERE id = :order;
        UPDATE payments SET amount = amount + :price WHERE id = :order_1; COMMIT""", in_one_request=True),
    Shape("transaction: parent and children", f"BEGIN; {NEW_CART}; COMMIT", in_one_request=True),
    Shape("transaction: FOR UPDATE, then UPDATE", """
        BEGIN; SELECT * FROM orders WHERE id = :order LIMIT 21 FOR UPDATE;
        UPDATE orders SET email = :text WHERE id = :order; COMMIT"""),
    Shape("transaction: savepoint, as in get_or_create()", """
        BEGIN; SELECT * FROM sessions WHERE key = :text LIMIT 21; SAVEPOINT s1;
        INSERT INTO sessions VALUES (:text, '', '2030-01-01Z'); RELEASE SAVEPOINT s1; COMMIT"""),
    Shape("transaction: rollback to a savepoint", """
        BEGIN; UPDATE counters SET hits = hits + 1 WHERE name = :word; SAVEPOINT s1;
        INSERT INTO payments VALUES (:new, :order, 'new', :price); ROLLBACK TO SAVEPOINT s1; COMMIT"""),
    Shape("transaction: delete() of a parent", """
        BEGIN; DELETE FROM cart_items WHERE cart_id IN (:new); DELETE FROM carts WHERE id IN (:new); COMMIT""",
          setup=NEW_CART),
    Shape("transaction: checkout", f"""
        BEGIN; SELECT * FROM customers WHERE id = :customer; {NEW_CART};
        SELECT sum(quantity) FROM cart_items WHERE cart_id = :new;
        UPDATE stock SET units = units - 1 WHERE product_id IN ({repeated(":product_#", 3)}) AND units > 0;
        INSERT INTO payments VALUES (:new, :order, 'new', :price); COMMIT"""),
    Shape("transaction: FOR UPDATE of a join", """
        BEGIN; SELECT l.id, o.code FROM lines l JOIN orders o ON o.id = l.order_id WHERE o.id = :order ORDER BY l.id
        FOR UPDATE; COMMIT"""),
    Shape("transaction: advisory locks", """
        BEGIN; SET LOCAL lock_timeout = '3s'; SELECT pg_advisory_xact_lock_shared(:show::bigint)::text,
        pg_advisory_xact_lock(:new::bigint)::text; COMMIT""", needs_session=True),
]
# fmt: on
SHAPES = [*READS, *WRITES, *TRANSACTIONS]
