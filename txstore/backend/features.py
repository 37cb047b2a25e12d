"""Lists what the store lacks, compared with PostgreSQL."""

from __future__ import annotations

from django.db.backends.postgresql import features


class DatabaseFeatures(features.DatabaseFeatures):
    can_clone_databases = False
    supports_tablespaces = False
    supports_non_deterministic_collations = False
    can_introspect_materialized_views = False
    supported_explain_formats = {"TEXT"}
    test_collations = {"deterministic": "C", "virtual": "C"}
    create_test_procedure_without_params_sql = create_test_procedure_with_int_param_sql = None
