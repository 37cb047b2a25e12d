select id, customer_id, status, amount::numeric(10, 2) as amount, updated_at from {{ ref('orders') }}
