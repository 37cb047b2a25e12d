"""Routes the monitoring pages below /admin/."""

from django.urls import path
from django.views.generic import RedirectView

from monitoring.pages import history, statements, views, workload

app_name = "monitoring"
urlpatterns = [
    path("", RedirectView.as_view(pattern_name="monitoring:cluster")),
    path("availability/", views.banner, name="availability"),
    path("cluster/", views.cluster, name="cluster"),
    path("cluster/live/", views.cluster_live, name="cluster-live"),
    path("history/", history.history_page, name="history"),
    path("history/live/", history.history_live, name="history-live"),
    path("history/minute/", history.minute_page, name="minute"),
    path("running/", workload.running_page, name="running"),
    path("running/live/", workload.running_live, name="running-live"),
    path("statements/", statements.statements_page, name="statements"),
    path("statements/<str:id>/", statements.statement_page, name="statement"),
    path("transactions/", views.transactions, name="transactions"),
    path("transactions/live/", views.transactions_live, name="transactions-live"),
    path("transactions/<str:id>/", views.transaction, name="transaction"),
]
