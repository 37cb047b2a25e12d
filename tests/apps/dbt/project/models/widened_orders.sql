{{ config(materialized='incremental', unique_key='id', on_schema_change='sync_all_columns') }}
select *{% if var('is_wide', false) %}, amount * 2 as doubled{% endif %} from {{ ref('staged_orders') }}
{% if is_incremental() %} where updated_at > (select max(updated_at) from {{ this }}) {% endif %}
