{{ config(materialized='table', indexes=[{'columns': ['id'], 'unique': true}], grants={'select': ['reporter']},
    post_hook='analyze {{ this }}') }}
select c.id, c.name, sum(o.amount) as total, rank() over (order by sum(o.amount) desc nulls last) as place
from {{ ref('customers') }} as c left join {{ ref('kept_orders') }} as o on o.customer_id = c.id
group by c.id, c.name
