"""Decides which host sends a notification, without any message between the hosts.

The hosts stand *in line* by the numbers of their first nodes. Those whose nodes are all dead or cannot write go to the
end, and those with a slow disk just before them, because a host writes to its disk before it sends. The first one sends
at once. Each other one waits, and sends only if the shared alerts still say that nobody has.

*Invariant*: every host sends in the end, unless it learns that the receiver has accepted the news, or sees that a
fault which it has found itself is over.
"""

from datetime import datetime, timedelta

from django.conf import settings

from monitoring import collect, shared_log
from monitoring.alerts.catalog import SLOW_DISK
from monitoring.checks.base import Status, is_slow
from monitoring.checks.rules import ABOUT_OWN_HOST, CHECKS, LIVE_CHECKS
from monitoring.checks.states import HealthState
from monitoring.models import Alert, AlertState
from txstore.protocol.ids import node_name

# For each host before it, a host waits for two rounds of "Send alerts".
WAIT = timedelta(seconds=10)
# Without the store it cannot learn what they have sent, so it waits for this time, multiplied by the square of their
# number. A long outage is then told again after 1, 4 and 9 minutes, and a short one only once.
BLIND_WAIT = timedelta(minutes=1)


def _able_hosts(status: Status) -> list[int]:
    """Returns the hosts that have a node which lives and can write, in order. Each is named by its first node."""
    host_of_node = {node: host.node for host in settings.DATA_DIR.hosts() for node in host.node_ports}
    able_nodes = [
        node["node"] for node in status["nodes"] if (node["up"] and not node.get("refusal")) or is_slow(status, node)
    ]
    slow_disks = Alert.objects.internal().filter(check_name=SLOW_DISK, state=AlertState.FIRING)
    slow_names = set(slow_disks.values_list("subject", flat=True))
    slow_hosts = {host_of_node.get(node, node) for node in able_nodes if node_name(node) in slow_names}
    return sorted({host_of_node.get(node, node) for node in able_nodes}, key=lambda host: (host in slow_hosts, host))


class Line:
    """Knows this host's place in the line at one moment. In a cluster on one machine, it is always the first."""

    def __init__(self, now: datetime) -> None:
        self._poll = collect.status() if settings.HOST_NODE else None
        self._is_blind = shared_log.has_failed_within(BLIND_WAIT, now)
        able = _able_hosts(self._poll.last) if self._poll and self._poll.last else []
        self._place = able.index(settings.HOST_NODE) if settings.HOST_NODE in able else len(able)

    def wait_for(self, alert: Alert, *, is_urgent: bool) -> timedelta:
        """Returns how long this host leaves the alert's news to the others."""
        place = self._place
        # The first host in line may never hear of a fault of another host's own programs, so that host comes before it.
        if is_urgent and alert.check_name in ABOUT_OWN_HOST and settings.HOST_NODE:
            place = 0 if alert.host == settings.HOST_NODE else place + 1
        wait = place**2 * BLIND_WAIT if self._is_blind else place * WAIT
        if not self._is_doubtful(alert):
            return wait
        # Another host may see a fault that this one cannot. But an alert of its own is simply out of date.
        return timedelta.max if alert.host == settings.HOST_NODE else wait + WAIT

    def _is_doubtful(self, alert: Alert) -> bool:
        """Returns whether the alert fires although the present status shows no such fault.

        A host that was cut off comes back with alerts about all other nodes, which its next checks resolve.
        """
        if self._poll is None or alert.check_name not in LIVE_CHECKS or alert.status != HealthState.FAIL:
            return False
        samples = CHECKS[alert.check_name]().evaluate(self._poll, {})
        return any(sample.subject == alert.subject and sample.state == HealthState.OK for sample in samples)
