"""Fetches the suites from Debian's source package, and lists their files that concern the store's features."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

from nodes.postgres.server.installation import VERSION
from tests.support.cluster import ROOT

KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
# The other files test functions, triggers, rules, partitions, inheritance, roles, replication, plans or storage.
REGRESSION = """
    insert insert_conflict update delete merge returning truncate constraints identity sequence generated_stored
    generated_virtual fast_default domain enum rowtypes create_table create_table_like create_view updatable_views
    foreign_key alter_table create_schema namespace drop_if_exists index_including hash_index transactions portals
    prepare copy2 copyselect copydml async errors comments boolean char name varchar text int2 int4 int8 oid float4
    float8 bit numeric uuid money pg_lsn strings md5 numerology date time timetz timestamp timestamptz interval horology
    inet macaddr macaddr8 point lseg line path circle tstypes arrays rangetypes multirangetypes json jsonb sqljson
    sqljson_queryfuncs sqljson_jsontable regex unicode collate.utf8 expressions case tid select select_distinct
    select_distinct_on select_implicit select_having functional_deps predicate limit union subselect with tsrf
    tablesample groupingsets aggregates window join create_index
""".split()  # noqa: SIM905
ISOLATION = """
    aborted-keyrevoke alter-table-1 alter-table-2 classroom-scheduling deadlock-simple delete-abort-savept
    delete-abort-savept-2 drop-index-concurrently-1 eval-plan-qual fk-contention fk-deadlock fk-deadlock2 fk-snapshot
    index-only-scan insert-conflict-do-nothing insert-conflict-do-nothing-2 insert-conflict-do-update
    insert-conflict-do-update-2 insert-conflict-do-update-3 lock-committed-keyupdate lock-committed-update
    lock-update-delete lock-update-traversal merge-delete merge-insert-update merge-join merge-match-recheck
    merge-update multixact-no-deadlock multixact-no-forget nowait nowait-2 nowait-3 partial-index predicate-hash
    predicate-lock-hot-tuple project-manager propagate-lock-delete read-only-anomaly read-only-anomaly-2
    read-only-anomaly-3 read-write-unique read-write-unique-2 read-write-unique-3 read-write-unique-4 receipt-report
    referential-integrity sequence-ddl simple-write-skew skip-locked skip-locked-2 skip-locked-3
    temporal-range-integrity timeouts total-cash tuplelock-conflict tuplelock-update tuplelock-upgrade-no-deadlock
    two-ids update-conflict-out update-locked-tuple
""".split()  # noqa: SIM905


def fetch() -> Path:
    """Returns a folder with `regress` and `isolation`. Debian 12 has an older PostgreSQL, so the package comes from
    unstable, on the machine's mirror. The machine's own lists of packages do not change."""
    folder = ROOT / "build" / f"postgresql-{VERSION}-tests"
    if folder.exists():
        return folder
    folder.parent.mkdir(exist_ok=True)
    listing = ["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    mirrors = [each for each in subprocess.check_output(listing, text=True).split() if each.endswith("/debian/")]
    if not mirrors:
        raise SystemExit("apt knows no mirror of Debian: pass --source with src/test of PostgreSQL's source code")
    with tempfile.TemporaryDirectory(dir=folder.parent) as name:
        work = Path(name)
        work.chmod(0o755)  # apt downloads as another user
        (work / "lists" / "partial").mkdir(parents=True)
        (work / "tests").mkdir()
        (work / "sources.list").write_text(f"deb-src [signed-by={KEYRING}] {mirrors[0]} sid main\n")
        places = f"Etc::SourceList={work}/sources.list", "Etc::SourceParts=-", f"State::Lists={work}/lists"
        apt = ["apt-get", "-qq", *(f"-oDir::{each}" for each in (*places, f"Cache={work}"))]
        subprocess.run([*apt, "update"], check=True)
        subprocess.run([*apt, "source", "--download-only", f"postgresql-{VERSION}"], cwd=work, check=True)
        wanted = ["--strip-components=3", "--wildcards", "*/src/test/regress", "*/src/test/isolation"]
        subprocess.run(["tar", "xf", next(work.glob("*.orig.tar.*")), *wanted], cwd=work / "tests", check=True)
        return (work / "tests").rename(folder)
