sources:
  - name: raw
    schema: analytics
    tables:
      - name: orders
        config:
          loaded_at_field: updated_at
          freshness: {warn_after: {count: 1, period: day}}
models:
  - name: staged_orders
    description: Has one row for each order.
    columns:
      - name: id
        description: The order's number.
        data_tests: [unique, not_null]
      - name: customer_id
        data_tests:
          - relationships: {arguments: {to: ref('customers'), field: id}}
      - name: status
        data_tests:
          - accepted_values: {arguments: {values: [placed, shipped]}, config: {severity: warn}}
  - name: contracted
    columns:
      - {name: id, data_type: integer, constraints: [{type: primary_key}, {type: check, expression: id > 0}]}
      - {name: name, data_type: text, constraints: [{type: not_null}]}
unit_tests:
  - name: revenue_adds_up
    model: revenue
    given:
      - {input: ref('customers'), rows: [{id: 1, name: Ada}]}
      - {input: ref('kept_orders'), format: sql, rows: "select 1 as customer_id, 2 as amount union all select 1, 3"}
    expect:
      rows: [{id: 1, total: 5}]
