{{ config(materialized='materialized_view', indexes=[{'columns': ['day']}]) }}
select updated_at::date as day, sum(amount) as total from {{ ref('orders') }} group by 1
