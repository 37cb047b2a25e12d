{{ config(materialized='ephemeral') }}
select * from {{ ref('staged_orders') }} where status <> 'returned'
