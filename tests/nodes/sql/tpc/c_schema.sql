CREATE TABLE warehouse (w_id INT PRIMARY KEY, w_name VARCHAR(10), w_tax NUMERIC(4,4), w_ytd NUMERIC(12,2));

CREATE TABLE district (
    d_w_id INT REFERENCES warehouse, d_id INT, d_name VARCHAR(10), d_tax NUMERIC(4,4), d_ytd NUMERIC(12,2),
    d_next_o_id INT, PRIMARY KEY (d_w_id, d_id));

CREATE TABLE customer (
    c_w_id INT, c_d_id INT, c_id INT, c_first VARCHAR(16), c_last VARCHAR(16), c_credit CHAR(2),
    c_discount NUMERIC(4,4), c_balance NUMERIC(12,2) DEFAULT -10, c_ytd_payment NUMERIC(12,2) DEFAULT 10,
    c_payment_cnt INT DEFAULT 1, c_delivery_cnt INT DEFAULT 0, c_data VARCHAR(500), PRIMARY KEY (c_w_id, c_d_id, c_id))
SHARD BY (c_w_id, c_d_id);

CREATE INDEX ON customer (c_w_id, c_d_id, c_last, c_first);

CREATE TABLE history (
    h_c_w_id INT, h_c_d_id INT, h_c_id INT, h_w_id INT, h_d_id INT, h_amount NUMERIC(6,2), h_data VARCHAR(24),
    h_date TIMESTAMPTZ DEFAULT now());

CREATE TABLE orders (
    o_w_id INT, o_d_id INT, o_id INT, o_c_id INT, o_carrier_id INT, o_ol_cnt INT, o_all_local BOOLEAN,
    o_entry_d TIMESTAMPTZ DEFAULT now(), PRIMARY KEY (o_w_id, o_d_id, o_id),
    FOREIGN KEY (o_w_id, o_d_id, o_c_id) REFERENCES customer)
SHARD BY (o_w_id, o_d_id);

CREATE INDEX ON orders (o_w_id, o_d_id, o_c_id, o_id);

CREATE TABLE new_order (no_w_id INT, no_d_id INT, no_o_id INT, PRIMARY KEY (no_w_id, no_d_id, no_o_id))
SHARD BY (no_w_id, no_d_id);

CREATE TABLE order_line (
    ol_w_id INT, ol_d_id INT, ol_o_id INT, ol_number INT, ol_i_id INT, ol_supply_w_id INT, ol_delivery_d TIMESTAMPTZ,
    ol_quantity INT, ol_amount NUMERIC(6,2), ol_dist_info VARCHAR(24),
    PRIMARY KEY (ol_w_id, ol_d_id, ol_o_id, ol_number))
SHARD BY (ol_w_id, ol_d_id);

CREATE TABLE item (i_id INT PRIMARY KEY, i_name VARCHAR(24), i_price NUMERIC(5,2), i_data VARCHAR(50));

CREATE TABLE stock (
    s_w_id INT, s_i_id INT, s_quantity INT, s_dist VARCHAR(240), s_data VARCHAR(50), s_ytd INT DEFAULT 0,
    s_order_cnt INT DEFAULT 0, s_remote_cnt INT DEFAULT 0, PRIMARY KEY (s_w_id, s_i_id))
SHARD BY (s_w_id, s_i_id);
