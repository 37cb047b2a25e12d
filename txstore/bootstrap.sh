#!/bin/sh
# Installs what this project needs before its Python code can run.
#
#   bootstrap.sh python            name a missing Python or venv, change nothing
#   bootstrap.sh venv FILE         the above, then .venv with the packages that FILE pins
#   bootstrap.sh packages NAME...  install Debian packages as root, or list the missing ones
#
# The Python must have the version in .python-version, because not all packages work on a newer one. The script tries
# SYSTEM_PYTHON first, if that is set.
#
# If something is missing, the script prints the command that installs it, changes nothing, and exits with 2.
set -eu
cd "$(dirname "$0")/.."
read -r version <.python-version
is_pinned="import sys; sys.exit(sys.version_info[:2] != (${version%.*}, ${version#*.}))"

needs() {
    echo "$1" >&2
    echo "On Debian or Ubuntu:  $2" >&2
    exit 2
}

# Prints the first Python that can run all of these lines.
find_python() {
    for name in ${SYSTEM_PYTHON:+"$SYSTEM_PYTHON"} "python$version" python3; do
        fits=yes
        for line in "$@"; do
            "$name" -c "$line" 2>/dev/null || fits=no
        done
        [ $fits = no ] || { echo "$name" && return; }
    done
}

# Sets `python` to the one that makes .venv.
choose_python() {
    # Debian ships the module venv without what it needs to put pip into a new environment.
    python=$(find_python "$is_pinned" 'import venv, ensurepip')
    [ -n "$python" ] || report_missing_python
}

report_missing_python() {
    python=$(find_python "$is_pinned")
    [ -z "$python" ] || needs "txstore needs the venv module of $python." "apt-get install python3-venv"
    echo "txstore needs Python $version. If your distribution has none, conda-forge has it, without root:" >&2
    echo "    micromamba create -y -p ~/python$version -c conda-forge python=$version" >&2
    echo "    export SYSTEM_PYTHON=~/python$version/bin/python" >&2
    echo "docs/how-to/install.md#python names other ways." >&2
    exit 2
}

# Fails if .venv is missing or was moved, or if its Python is gone or of another version.
has_venv() {
    .venv/bin/python -c "import pip; $is_pinned" 2>/dev/null
}

wanted_state() {
    .venv/bin/python -V
    cat "$1"
}

make_venv() {
    choose_python
    echo "Making .venv with $("$python" -V)"
    "$python" -m venv --clear .venv
}

install_requirements() {
    stamp=.venv/installed-$(echo "$1" | tr / -)
    # The stamp is written last: an installation that broke off is taken up again.
    if [ "$(wanted_state "$1")" != "$(cat "$stamp" 2>/dev/null)" ]; then
        .venv/bin/python -m monitoring.server.launcher.install "$1"
        echo "Saving their bytecode, for faster starts"
        # pip would use one core. Like pip, this ignores the files that some packages have for other Pythons.
        .venv/bin/python -m compileall -qq -j 0 .venv/lib || true
        wanted_state "$1" >"$stamp"
    fi
}

check_packages() {
    missing=""
    for package in "$@"; do
        case "$(dpkg-query -W -f='${Status}' "$package" 2>/dev/null)" in
        "install ok installed") ;;
        *) missing="$missing $package" ;;
        esac
    done
    [ -n "$missing" ] || return 0
    install="apt-get install --no-install-recommends$missing"
    command -v apt-get >/dev/null || needs "This command needs Debian's packages:$missing." "$install"
    [ "$(id -u)" = 0 ] || needs "This command needs packages that only root can install:$missing." "sudo $install"
    install_packages
}

install_packages() {
    # Debian starts a service when it installs it, unless this file forbids it. The tests start their own.
    policy=/usr/sbin/policy-rc.d
    if [ ! -e "$policy" ]; then
        trap 'rm -f "$policy"' EXIT
        printf '#!/bin/sh\nexit 101\n' >"$policy"
        chmod 755 "$policy"
    fi
    apt-get -o DPkg::Lock::Timeout=300 update
    # shellcheck disable=SC2086  # one word for each package
    DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -y --no-install-recommends $missing
}

command=$1
shift
case "$command" in
python) has_venv || choose_python ;;
venv)
    has_venv || make_venv
    install_requirements "$1"
    ;;
packages) check_packages "$@" ;;
*) echo "bootstrap.sh: no such command: $command" >&2 && exit 2 ;;
esac
