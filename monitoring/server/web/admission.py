"""Admission control: shares the web server's connections, threads and CPU time fairly among its callers.

A *caller* is a user, or the address of an anonymous client. `CallerCache` says whose a request is. `ConnectionLimiter`
shares the connections and their memory, `FairQueue` the threads, and `CpuThrottle` the CPU time.
docs/architecture/servers.md#web-server has the reasons.

*Invariant*: this code runs only on the event loop.
"""

import hashlib
import math
import re
import time
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from django.conf import settings

from nodes.fairness import UsageLedger
from txstore.config.http import USER_KEY

MAX_CACHED_CALLERS = 10_000


class Caller(NamedTuple):
    """Says whose share of the server a request uses.

    `name` is "user ID", or the address of an anonymous caller. `credential` is the digest of the token or session, or
    b"". `has_token` tells a bearer token from a session cookie. `user` is the id of an authenticated user, or 0.
    """

    name: str
    credential: bytes
    is_authenticated: bool
    has_token: bool
    user: int = 0


class CallerCache:
    """Identifies the caller of a request before Django has seen it.

    After Django authenticates a request, it remembers the user under the digest of the token or session. The next
    request with that credential counts as this user's. All other callers are anonymous.

    *Invariant*: this identity only decides whose share of the server a request uses. `monitoring/server/api/auth.py`
    still checks every request, so a stale entry does no harm.
    """

    def __init__(self) -> None:
        self._cache: dict[bytes, Caller] = {}
        self._session = re.compile(rb"(?:^|;)\s*%s=([^;\s]+)" % re.escape(settings.SESSION_COOKIE_NAME.encode()))

    def of(self, headers: dict[bytes, bytes], address: str) -> Caller:
        """Returns the caller of a request. It is anonymous until Django has accepted its credential."""
        secret = headers.get(b"authorization", b"")
        has_token = secret[:7].lower() == b"bearer "
        if not has_token:
            match = self._session.search(headers.get(b"cookie", b""))
            secret = match[1] if match else b""
        if not secret:
            return Caller(address, b"", False, False)
        credential = hashlib.sha256(secret).digest()
        return self._cache.get(credential) or Caller(address, credential, False, has_token)

    def update(self, caller: Caller, environ: dict[str, Any], status: int) -> Caller:
        """Updates and returns the caller's identity after Django has answered."""
        if status == 401:
            self._cache.pop(caller.credential, None)
        elif USER_KEY in environ and caller.credential and not caller.is_authenticated:
            caller = caller._replace(name=f"user {environ[USER_KEY]}", is_authenticated=True, user=environ[USER_KEY])
            self._cache[caller.credential] = caller
            if len(self._cache) > MAX_CACHED_CALLERS:
                del self._cache[next(iter(self._cache))]
        return caller


PHASES = 10  # the sweeps in one second
ANONYMOUS_SHARE = 8  # on a full server, anonymous callers keep one in this many connections
BYTES_PER_SECOND = 8 << 20  # from one caller, over all its connections
# All anonymous callers share this many new connections and requests a second. Each blocks the event loop for half a
# millisecond (measured).
ANONYMOUS_PER_SECOND = 200
MIN_PER_ADDRESS = 4  # an address gets this many of them, however many addresses there are


class LimitedConnection(Protocol):
    """A connection, as `ConnectionLimiter` sees it. Its `owner` is the name of its caller."""

    owner: str
    is_authenticated: bool

    @property
    def is_waiting(self) -> bool:
        """Returns whether the connection waits for a response."""

    def bytes_held(self) -> int:
        """Returns the buffered bytes of an incoming request or an unread response."""

    def check(self, now: float) -> None:
        """Enforces the time limits."""

    def pause(self) -> None:
        """Stops reading."""

    def resume(self) -> None:
        """Resumes reading."""

    def refuse(self, reason: str) -> None:
        """Closes the connection at once, and says why. It calls the limiter's `remove` soon afterwards."""


class ConnectionLimiter:
    """Limits the number of connections, their memory, and the rate at which they are read.

    It allows `max_connections` connections, with `max_bytes` bytes of buffers in total. When connections or memory run
    short, the user or address that has the most loses its longest-idle or largest connection. Every connection is
    anonymous until its first answer, so these may use all free room. But while they have more than an eighth of a full
    server, they push out only each other.

    An owner that has sent BYTES_PER_SECOND is paused until the next second. Anonymous callers share
    ANONYMOUS_PER_SECOND new connections and requests, and an address that has used its share is paused too.

    *Invariant*: the limiter closes a connection that waits for a response only when memory is short.
    """

    def __init__(self, max_connections: int, max_bytes: int) -> None:
        self._max_connections = max_connections
        self._max_anonymous = max(1, max_connections // ANONYMOUS_SHARE)
        self._count = {True: 0, False: 0}  # by `is_authenticated`
        self._max_bytes = max_bytes
        self._received: Counter[str] = Counter()  # bytes of this second, by owner
        self._requests: Counter[str] = Counter()  # connections and requests of this second, by anonymous address
        self._paused: dict[str, list[LimitedConnection]] = {}  # by owner
        self._owners: dict[str, dict[LimitedConnection, None]] = {}  # the longest-idle connection comes first

    def __len__(self) -> int:
        return self._count[True] + self._count[False]

    def add(self, connection: LimitedConnection) -> None:
        """Adds a new connection. Above the limit, it closes an idle one, or else the new one."""
        self._owners.setdefault(connection.owner, {})[connection] = None
        self._count[connection.is_authenticated] += 1
        if len(self) > self._max_connections:
            idle = self._longest_idle(anonymous_only=self._count[False] > self._max_anonymous)
            self._refuse(idle or connection, f"The server has its limit of {self._max_connections} connections")

    def remove(self, connection: LimitedConnection) -> None:
        """Removes the connection, if it is still there."""
        owned = self._owners.get(connection.owner, {})
        if connection in owned:
            del owned[connection]
            self._count[connection.is_authenticated] -= 1
            if not owned:
                del self._owners[connection.owner]

    def touch(self, connection: LimitedConnection, owner: str, is_authenticated: bool) -> None:
        """Marks the connection as recently used, and moves it to its owner, who is now known."""
        owned = self._owners.get(connection.owner, {})
        if connection not in owned:
            return
        if connection.owner == owner:
            del owned[connection]
            owned[connection] = None
        else:
            self.remove(connection)
            connection.owner = owner
            connection.is_authenticated = is_authenticated
            self.add(connection)

    def received(self, connection: LimitedConnection, size: int) -> None:
        """Counts received bytes, and pauses the connection if its owner is over the limit."""
        self._received[connection.owner] += size
        if self._received[connection.owner] > BYTES_PER_SECOND:
            self._pause(connection)

    def on_request(self, connection: LimitedConnection) -> None:
        """Counts a new connection or request, and pauses the connection if its owner is over a limit."""
        if self._received[connection.owner] > BYTES_PER_SECOND:
            self._pause(connection)
            return
        if connection.is_authenticated:
            return
        self._requests[connection.owner] += 1
        if self._requests[connection.owner] > max(MIN_PER_ADDRESS, ANONYMOUS_PER_SECOND // len(self._requests)):
            self._pause(connection)

    def _pause(self, connection: LimitedConnection) -> None:
        connection.pause()
        self._paused.setdefault(connection.owner, []).append(connection)

    def sweep(self, phase: int) -> None:
        """Resets the rates, and enforces the time and memory limits. Call it once a second for each of the PHASES.

        Each owner belongs to one phase, so that the paused connections do not all return in the same instant.
        """
        now = time.monotonic()
        for owner in {*self._owners, *self._received, *self._requests, *self._paused}:
            if hash(owner) % PHASES == phase:
                del self._received[owner], self._requests[owner]
                for connection in self._paused.pop(owner, []):
                    connection.resume()
                for connection in list(self._owners.get(owner, {})):
                    connection.check(now)
        if phase == 0:
            self._free_memory()

    def _longest_idle(self, anonymous_only: bool) -> LimitedConnection | None:
        """Returns the connection to close, or None if all of them wait for responses.

        That is the longest-idle connection of the owner who has the most.
        """
        groups = [
            owned for owned in self._owners.values() if not (anonymous_only and next(iter(owned)).is_authenticated)
        ]
        for owned in sorted(groups, key=len, reverse=True):
            for connection in owned:
                if not connection.is_waiting:
                    return connection
        return None

    def _free_memory(self) -> None:
        """Closes the largest connection of the owner who holds the most bytes, until all buffers fit into the limit."""
        buffered = {
            owner: {connection: connection.bytes_held() for connection in owned}
            for owner, owned in self._owners.items()
        }
        total = sum(sum(owned.values()) for owned in buffered.values())
        while total > self._max_bytes:
            owned = max(buffered.values(), key=lambda owned: sum(owned.values()))
            connection = max(owned, key=lambda connection: owned[connection])
            total -= owned.pop(connection)
            self._refuse(connection, f"The server's {self._max_bytes >> 20} MiB for requests and responses are full")

    def _refuse(self, connection: LimitedConnection, reason: str) -> None:
        self.remove(connection)
        connection.refuse(reason)


MAX_RETRY_AFTER_S = 60
INITIAL_ESTIMATE_S = 0.1  # the assumed duration of a new caller's jobs


class QueueFull(Exception):
    """The caller's queue is full. `retry_after` estimates the seconds until there is room."""

    def __init__(self, retry_after: int) -> None:
        super().__init__(retry_after)
        self.retry_after = retry_after


class _CallerJobs[JobT]:
    """Holds one caller's jobs. `average_s` is their recent average duration in seconds."""

    __slots__ = ("average_s", "blocked", "running", "waiting")

    def __init__(self) -> None:
        self.running: dict[JobT, float] = {}  # with their start times
        self.blocked: set[JobT] = set()  # they have threads too, but these do not count
        self.waiting: dict[JobT, None] = {}  # in the order of their arrival
        self.average_s = INITIAL_ESTIMATE_S


class FairQueue[JobT]:
    """Decides which request gets a thread next. Each kind of request has its own queue and threads.

    It calls `start` with each job that gets one of its `threads`. A caller may have `max_queued` waiting jobs, and
    `may_begin` says whether it may start one now.

    Half of the threads are reserved for callers that have no thread yet. A caller may hold as many threads as are free
    in the other half, up to `max_per_caller`. So a lone caller gets a quarter of the threads, and each gets fewer as
    more arrive (Choudhury and Hahne, "Dynamic queue length thresholds", 1998). With 64 threads, for example, a lone
    caller stops at 16, because then only 16 of the 32 unreserved ones are free.

    Other requests wait in their caller's queue. A free thread goes to the caller with the fewest, and ties take turns.
    A caller for which `may_begin` is false, because `CpuThrottle` is slowing it down, is skipped.

    A job that waits for a lock must not keep out others, least of all the lock's holder. So up to `max_blocked` jobs
    are *set aside* with their threads. A caller may have three times as many of these as are left.

    *Invariant*: no caller waits while the rules allow it another thread.
    """

    def __init__(
        self,
        threads: int,
        max_per_caller: int,
        max_queued: int,
        start: Callable[[JobT], None],
        may_begin: Callable[[str], bool],
        max_blocked: int = 0,
    ) -> None:
        self._free = threads
        self._room_for_blocked = max_blocked
        self._reserve = threads // 2
        self._max_per_caller = max_per_caller
        self._max_queued = max_queued
        self._start = start
        self._may_begin = may_begin
        self.waiting = 0
        self._callers: dict[str, _CallerJobs[JobT]] = {}  # the least recently served caller comes first

    def enter(self, job: JobT, caller: str) -> None:
        """Starts or queues the job. Raises QueueFull if the caller's queue is full."""
        jobs = self._callers.get(caller) or self._callers.setdefault(caller, _CallerJobs())
        if len(jobs.waiting) >= self._max_queued:
            raise QueueFull(self.retry_after(caller))
        jobs.waiting[job] = None
        self.waiting += 1
        self.start_waiting()

    def leave(self, job: JobT, caller: str) -> None:
        """Removes a job that has finished, or that was abandoned in the queue."""
        jobs = self._callers.get(caller)
        if jobs is None:
            return
        if job in jobs.running:
            duration_s = time.monotonic() - jobs.running.pop(job)
            jobs.average_s += (duration_s - jobs.average_s) / 8  # a moving average
            self._free += 1
        elif job in jobs.blocked:
            jobs.blocked.remove(job)
            self._room_for_blocked += 1
        elif job in jobs.waiting:
            del jobs.waiting[job]
            self.waiting -= 1
        if not (jobs.running or jobs.blocked or jobs.waiting):
            del self._callers[caller]
        self.start_waiting()

    def set_aside(self, is_blocked: Callable[[JobT], bool], begun_by: float) -> None:
        """If any job is waiting, frees the places of the blocked ones that had begun by this time of the monotonic
        clock. `start_waiting` must follow.
        """
        for jobs in self._callers.values() if self.waiting else ():
            for job, begun_at in list(jobs.running.items()):
                if begun_at <= begun_by and len(jobs.blocked) < 3 * self._room_for_blocked and is_blocked(job):
                    del jobs.running[job]
                    jobs.blocked.add(job)
                    self._room_for_blocked -= 1
                    self._free += 1

    def is_served(self, caller: str) -> bool:
        """Returns whether the caller has a thread now."""
        jobs = self._callers.get(caller)
        return jobs is not None and bool(jobs.running or jobs.blocked)

    def retry_after(self, caller: str) -> int:
        """Estimates the seconds until the caller's queue is empty, from 1 to MAX_RETRY_AFTER_S."""
        jobs: _CallerJobs[JobT] = self._callers.get(caller) or _CallerJobs()
        now = time.monotonic()
        average_s = max([jobs.average_s, *(now - since for since in jobs.running.values())])
        seconds = average_s * len(jobs.waiting) / max(1, len(jobs.running))
        return min(MAX_RETRY_AFTER_S, max(1, math.ceil(seconds)))

    def start_waiting(self) -> None:
        """Starts all jobs that may begin. Call it when `may_begin` has changed."""
        while self.waiting and self._free and (caller := self._next()) is not None:
            # The caller moves to the end, so that callers with equally many threads take turns.
            jobs = self._callers.pop(caller)
            self._callers[caller] = jobs
            job = next(iter(jobs.waiting))
            del jobs.waiting[job]
            jobs.running[job] = time.monotonic()
            self.waiting -= 1
            self._free -= 1
            self._start(job)

    def _next(self) -> str | None:
        """Returns the waiting caller that has the fewest threads and may have another."""
        chosen = None
        # The search begins at the current limit for one caller, so only a caller below that limit is chosen.
        fewest = max(1, min(self._free - self._reserve, self._max_per_caller))
        for caller, jobs in self._callers.items():
            if jobs.waiting and len(jobs.running) < fewest and self._may_begin(caller):
                chosen = caller
                fewest = len(jobs.running)
        return chosen


TARGET_LAG_S = 0.01  # the event loop counts as overloaded if it is later than this
# The rate of repayment shrinks by this factor for each TARGET_LAG_S of lag, or else grows by this much.
RATE_DECREASE = 0.9
RATE_INCREASE = 0.004
# The rate is in CPU seconds per second. Password hashes run in parallel, so it can exceed 1.
MIN_RATE = 0.05
MAX_RATE = 2.0
CHEAP_S = 0.01  # the allowance is for callers whose requests take less on average
ALLOWANCE = 0.1  # a user's CPU seconds per second, which are about 50 point reads
ANONYMOUS_ALLOWANCE = 0.01  # the same for an address without credentials, of which an attacker can have many
DECAY_S = 1.0  # the time constant with which the use of an allowance is forgotten
CREDIT_S = 0.1  # a caller with more debt waits
MAX_DEBT_S = 1.0  # debt beyond this is forgiven
MAX_GAP_S = 0.1  # between the starts of two costly requests


class CpuThrottle:
    """Slows the busiest callers down when they would delay the others.

    Python runs one thread at a time, so one caller's work delays all others and the event loop. Each caller has a small
    allowance of CPU time for cheap requests. All other CPU time puts it in debt, and a caller with too much debt waits
    in its queue. The rate of repayment (nodes/fairness.py) shrinks while the loop lags, and otherwise it grows again,
    as in TCP's congestion control. The users of the admin pages repay separately at the same rate, so that they can
    still work during an attack.

    A request is charged only at its end, so all the queued requests of callers who regain credit could start together.
    Therefore a caller's requests are *paced*, which means that they start one by one with gaps, if its earlier ones
    were costly or none has ended yet. Nobody waits unless the throttle `is_throttling`.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._rate = MAX_RATE
        self._observed_at = clock()
        self._usage: dict[str, float] = {}  # the recent use of each caller's allowance
        self._ledger = UsageLedger(MAX_DEBT_S)
        self._average_s: dict[str, float] = {}  # the moving average of the CPU time of each caller's requests
        self._next_paced_at: dict[object, float] = {}  # by queue, so that none can starve another
        self._admins = set[str]()  # the callers whose latest debt is for a page of the admin
        self.is_throttling = False  # there are several callers, and the event loop has lagged recently

    def charge(self, caller: str, cpu_s: float, allowance: float = ALLOWANCE, is_admin: bool = False) -> None:
        """Adds the CPU seconds of one finished request. What the caller's `allowance` does not cover becomes debt.

        `is_admin` says that the request was for a page of the admin.
        """
        if caller in self._average_s:
            self._average_s[caller] += (cpu_s - self._average_s[caller]) / 8
        covered_s = 0.0
        if self._average_s.get(caller, cpu_s) < CHEAP_S:
            # The allowance pays old debt too. During an attack, the shared rate would take minutes for that.
            used_s = self._usage.get(caller, 0.0)
            covered_s = min(cpu_s + self._ledger.debt(caller), allowance * DECAY_S - used_s)
            self._usage[caller] = used_s + covered_s
        self._ledger.add(caller, cpu_s - covered_s)
        if cpu_s > covered_s:
            if is_admin:
                self._admins.add(caller)
            else:
                self._admins.discard(caller)

    def may_begin(self, caller: str, queue: object) -> bool:
        """Returns whether the caller's next request may start now."""
        if not self.is_throttling:
            return True
        if self.is_paced(caller) and self._clock() < self._next_paced_at.get(queue, 0.0):
            return False
        return self._ledger.debt(caller) <= CREDIT_S

    def on_begin(self, caller: str, queue: object) -> None:
        """Records that a request of the caller starts. A paced one delays the next paced request of its queue."""
        if self.is_paced(caller):
            # The gap is the time in which the current rate repays an average request of this caller.
            self._next_paced_at[queue] = self._clock() + min(MAX_GAP_S, self._average_s[caller] / self._rate)
        # A new caller counts as costly until one of its requests has ended and shown otherwise.
        self._average_s.setdefault(caller, CHEAP_S)
        if len(self._average_s) > MAX_CACHED_CALLERS:
            del self._average_s[next(iter(self._average_s))]

    def is_paced(self, caller: str) -> bool:
        """Returns whether the caller's requests must start one by one while callers are being slowed down."""
        return self._average_s.get(caller, 0.0) >= CHEAP_S and caller not in self._admins

    def observe_lag(self, lag_s: float) -> None:
        """Adjusts the rate to the event loop's lag, and repays debts. Call it often while there are requests."""
        if lag_s > TARGET_LAG_S:
            rate = self._rate * RATE_DECREASE ** (lag_s / TARGET_LAG_S)
        else:
            rate = self._rate + RATE_INCREASE
        self._rate = min(MAX_RATE, max(MIN_RATE, rate))
        now = self._clock()
        elapsed_s = now - self._observed_at
        self._observed_at = now
        decay = math.exp(-elapsed_s / DECAY_S)
        # The use of the allowances decays, and callers with hardly any left are forgotten.
        self._usage = {caller: used * decay for caller, used in self._usage.items() if used > CHEAP_S / 100}
        self._ledger.repay(self._rate * elapsed_s, privileged=self._admins)
        self.is_throttling = self._rate < MAX_RATE and len(self._usage.keys() | self._ledger.debts.keys()) > 1
