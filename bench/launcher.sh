# shellcheck shell=bash
# The start of every launcher in this folder: it sets `root`, and reads the functions that set up a checkout.

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)"
. "$root/setup/common.sh"

# Replaces the shell by a module of this checkout's package. Without -P, a `bench` in the current directory would come first.
exec_module() { # Python, module below `bench`, arguments…
    PYTHONPATH="$root${PYTHONPATH:+:$PYTHONPATH}" exec "$1" -P -m "bench.$2" "${@:3}"
}
