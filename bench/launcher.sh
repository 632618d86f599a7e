# shellcheck shell=bash
# The start of every launcher in this folder: it sets `root`, and reads the functions that set up a checkout.

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)"
. "$root/setup/common.sh"
