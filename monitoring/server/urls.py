"""Lists every address of the web server. Unknown paths below /api/ get a 404 in problem+json."""

from django.contrib import admin
from django.urls import include, path, re_path
from django.views.generic import RedirectView

from monitoring.server.accounts import logins
from monitoring.server.api import errors
from monitoring.server.api.endpoints import (
    alerts,
    changes,
    cluster,
    health,
    interactive,
    locks,
    placement,
    rows,
    schema,
    services,
    tables,
    tokens,
    traces,
    transactions,
    txn_status,
)
from monitoring.server.api.endpoints import nodes as members
from monitoring.server.api.endpoints.running import RunningView
from monitoring.server.pages import backups, console, docs, group, in_doubt, nodes, running
from monitoring.server.web.metrics import metrics

admin.autodiscover()

NODE_PAGES = [
    path("", nodes.nodes, name="nodes"),
    path("live/", nodes.nodes_live, name="nodes-live"),
    path("<int:node>/add/", nodes.add, name="node-add"),
    path("<int:node>/leave/", nodes.leave, name="node-leave"),
    path("<int:node>/keep/", nodes.keep, name="node-keep"),
]
IN_DOUBT_PAGES = [
    path("", in_doubt.index, name="doubts"),
    path("live/", in_doubt.index_live, name="doubts-live"),
    path("databases/", in_doubt.databases_live, name="doubts-databases"),
    path("<str:id>/resolve/", in_doubt.resolve, name="doubt-resolve"),
]
PASSWORD_PAGES = [path("login/", logins.login), path("password_change/", logins.change_password)]
DOCS_PAGES = [path("", docs.page, name="docs"), path("<path:name>", docs.page, name="docs-page")]
urlpatterns = [
    path("", RedirectView.as_view(url="/admin/")),
    path("api/v1/transactions", transactions.TransactionsView.as_view()),
    path("api/v1/transactions/<str:id>", txn_status.TxnStatusView.as_view(), name="transaction"),
    path("api/v1/transactions/<str:id>/fence", txn_status.FenceView.as_view()),
    path("api/v1/transactions/<str:id>/trace", traces.TraceView.as_view()),
    path("api/v1/transactions/<str:id>/statements", interactive.StatementsView.as_view()),
    path("api/v1/transactions/<str:id>/commit", interactive.CommitView.as_view()),
    path("api/v1/transactions/<str:id>/rollback", interactive.RollbackView.as_view()),
    path("api/v1/transactions/<str:id>/savepoints", interactive.SavepointsView.as_view()),
    path("api/v1/transactions/<str:id>/savepoints/<str:name>/rollback", interactive.RollbackToView.as_view()),
    path("api/v1/queries", rows.QueriesView.as_view()),
    path("api/v1/rows/<path:name>", rows.RowsView.as_view()),
    path("api/v1/changes/<path:name>", changes.ChangesView.as_view()),
    path("api/v1/locks", locks.LocksView.as_view()),
    path("api/v1/locks/<str:id>", locks.LeaseView.as_view()),
    path("api/v1/locks/<str:id>/renew", locks.RenewView.as_view()),
    path("api/v1/services", services.ServicesView.as_view()),
    path("api/v1/services/<str:service>", services.ServiceView.as_view()),
    path("api/v1/services/<str:service>/<str:name>", services.InstanceView.as_view()),
    path("api/v1/running", RunningView.as_view()),
    path("api/v1/cluster", cluster.ClusterView.as_view()),
    path("api/v1/groups/<str:group>/leader", cluster.LeaderView.as_view()),
    path("api/v1/groups/<str:group>/moves", placement.GroupMovesView.as_view()),
    path("api/v1/placement", placement.PlacementView.as_view()),
    path("api/v1/balancer", placement.BalancerView.as_view()),
    path("api/v1/nodes", members.NodesView.as_view()),
    path("api/v1/nodes/<int:node>", members.NodeView.as_view()),
    path("api/v1/nodes/<int:node>/removal", members.RemovalView.as_view()),
    path("api/v1/nodes/<int:node>/successor", members.SuccessorView.as_view()),
    path("api/v1/tables", tables.TablesView.as_view()),
    path("api/v1/tables/<path:name>", tables.TableView.as_view()),
    path("api/v1/shards", cluster.ShardsView.as_view()),
    path("api/v1/shards/<str:shard>/split", placement.SplitView.as_view()),
    path("api/v1/tokens", tokens.TokensView.as_view()),
    path("api/v1/tokens/<str:id>", tokens.TokenView.as_view()),
    path("api/v1/health", health.HealthView.as_view()),
    path("api/v1/health/flips", health.HealthEventsView.as_view()),
    path("api/v1/alerts", alerts.AlertsView.as_view()),
    path("api/schema/", schema.DocumentView.as_view(), name="schema"),
    path("api/docs/", schema.DocumentPage.as_view()),
    re_path("^api(?:/|$)", errors.no_such_path),
    path("docs/", include(DOCS_PAGES)),
    path("healthz", health.healthz),
    path("readyz", health.readyz),
    path("metrics", metrics),
    path("hooks/", include([path("alertmanager", alerts.alertmanager_hook)])),
    path("admin/alerts/", include("monitoring.server.pages.alerts")),
    path("admin/backups/", include([path("", backups.backups, name="backups")])),
    path("admin/cluster/groups/", include([path("<str:name>/", group.group, name="group")])),
    path("admin/cluster/hosts/", include("monitoring.server.pages.hosts")),
    path("admin/cluster/nodes/", include(NODE_PAGES)),
    path("admin/cluster/shards/", include("monitoring.server.pages.shards")),
    path("admin/connections/", include("monitoring.server.pages.connections")),
    path("admin/console/", include([path("", console.console, name="console")])),
    path("admin/moves/", include("monitoring.server.pages.moves")),
    path("admin/tables/", include("monitoring.server.pages.tables")),
    path("admin/undo/", include("monitoring.server.pages.undo")),
    path("admin/running/", include([path("<str:id>/end/", running.end, name="running-end")])),
    path("admin/in-doubt/", include(IN_DOUBT_PAGES)),
    # The first match wins, so these replace the admin's own pages for the log-in and for changing a password.
    path("admin/", include(PASSWORD_PAGES)),
    path("admin/", include("monitoring.urls")),
    path("admin/", admin.site.urls),
]

handler400 = errors.bad_request
handler403 = errors.forbidden
handler404 = errors.not_found
handler500 = errors.server_error
