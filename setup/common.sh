# shellcheck shell=bash disable=SC2154  # whoever reads this file has set `root`
# What `./rlhf` and `./test` share: find what is missing on this machine, say so, set it up.
# Everything lives inside the checkout: .venv (Python packages), target (build), .cache (logs). Models are in the cache
# of Hugging Face. libtorch is that of the user's PyTorch, or in .venv, or in rlhf's cache: see setup/find_libtorch.py.
#
# LIBTORCH set by the user wins: the build links that libtorch. `./rlhf` then makes no .venv, nor does `./test`
# if RLHF_PYTHON is set as well.
#
# Written for bash 3.2. A call that needs no libtorch and finds everything in place forks one process, `find`.

venv="$root/.venv"
logs="$root/.cache/setup"
target="${CARGO_TARGET_DIR:-$root/target}"
case "$target" in /*) ;; *) target="$root/$target" ;; esac
requirements="$root/setup/requirements.txt"
small_requirements="$root/setup/requirements-small.txt"
sources=(.cargo Cargo.toml Cargo.lock setup/include lang stdlib kernels interpreter)
user_libtorch="${LIBTORCH:-}"
user_python="${RLHF_PYTHON:-}"

say() { printf '%s\n' "$*" >&2; }
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# Prints one line for a step that takes a while and keeps its whole output in a log.
step() { # label, log name, command…
    local label="$1" log="$logs/$2.log" started=$SECONDS
    shift 2
    mkdir -p "$logs"
    say "$label"
    if "$@" 2>&1 | progress "$log"; then
        say "  done in $((SECONDS - started)) s"
    else
        say "  failed; the end of $log:"
        tail -n 40 "$log" >&2
        return 1
    fi
}

# A step's status is the latest line of its output, or the count of cargo's progress bar. A terminal shows it in place.
# Elsewhere, the count is printed once a minute.
progress() { # log
    local line count='' started=$SECONDS printed=$SECONDS bar='Building \[.*\] ([0-9]+)/([0-9]+)(: [^ ,]+)?'
    while IFS= read -r line || [ -n "$line" ]; do
        if [[ $line =~ $bar ]]; then
            count="${BASH_REMATCH[1]} of ${BASH_REMATCH[2]} steps after $((SECONDS - started)) s${BASH_REMATCH[3]}"
        else
            printf '%s\n' "$line" >&3
        fi

        if [ -t 2 ]; then
            printf '\r\033[K  %.76s' "${count:-$line}" >&2
        elif [ -n "$count" ] && [ $((SECONDS - printed)) -ge 60 ]; then
            say "  $count"
            printed=$SECONDS
        fi
    done 3>"$1"
    if [ -t 2 ]; then printf '\r\033[K' >&2; fi
}

# cargo finds .cargo/config.toml by the working directory. It cleans no `--target-dir` that it has not created itself.
cargo_in_checkout() { (cd "$root" && CARGO_TARGET_DIR="$target" cargo "$@"); }

# Runs cargo with its progress bar, each state of which becomes a line.
cargo_with_progress() { # arguments…
    CARGO_TERM_COLOR=never CARGO_TERM_PROGRESS_WHEN=always CARGO_TERM_PROGRESS_WIDTH=120 cargo_in_checkout "$@" 2>&1 | {
        while IFS= read -r -d $'\r' text || [ -n "$text" ]; do printf '%s\n' "${text%$'\n'}"; done
    }
}

# Names every missing prerequisite with the command that installs it, then stops.
require() { # cargo | cxx | python …
    local need compiler missing=0
    # rustup puts cargo here; a shell started before the installation does not look there.
    case ":$PATH:" in *":$HOME/.cargo/bin:"*) ;; *) PATH="$PATH:$HOME/.cargo/bin" ;; esac
    for need in "$@"; do
        case "$need" in
            cargo)
                command -v cargo >/dev/null && continue
                say "missing: cargo (Rust 1.100 or newer)"
                say "  curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh" ;;
            cxx)
                if ! compiler="$(command -v "${CXX:-c++}" || command -v g++ || command -v clang++)"; then
                    say "missing: a C++ compiler"
                    say "  $(installs g++ gcc-c++ 'xcode-select --install')"
                elif is_old_gcc "$compiler"; then
                    say "missing: GCC 11 or newer; $compiler is too old for libtorch's headers"
                    say "  load a newer one, as with \`module load gcc\`, or name it: export CXX=/path/to/g++"
                else
                    continue
                fi ;;
            python)
                find_python && continue
                say "missing: Python 3.11 to 3.14 with venv; the pinned packages have no wheels for others"
                say "  $(installs_python)" ;;
        esac
        missing=1
    done
    [ $missing = 0 ] || exit 1
}

# Clang defines the macro of GCC too.
is_old_gcc() { # compiler
    local condition='#if defined(__GNUC__) && !defined(__clang__) && __GNUC__ < 11'
    [[ "$(printf '%s\n' "$condition" is_old '#endif' | "$1" -E -x c++ - 2>/dev/null)" = *is_old* ]]
}

installs() { # apt packages, dnf packages, command on macOS
    if command -v apt-get >/dev/null; then echo "sudo apt-get install -y $1"
    elif command -v dnf >/dev/null; then echo "sudo dnf install -y $2"
    elif [ "$(uname)" = Darwin ]; then echo "$3"
    else echo "install with this system's package manager: $1"
    fi
}

is_supported_python='(3, 11) <= sys.version_info < (3, 15)'
can_download_libtorch="
import importlib.util, sys
has_pip = importlib.util.find_spec('pip') is not None
sys.exit(sys.version_info < (3, 10) or ($is_supported_python and not has_pip))
"

installs_python() {
    # Debian's `python3` is the only version that many of its releases have.
    if command -v apt-get >/dev/null && python3 -c "import sys; sys.exit($is_supported_python)" 2>/dev/null; then
        echo "curl -LsSf https://astral.sh/uv/install.sh | sh && ~/.local/bin/uv python install 3.13"
    else
        installs 'python3 python3-venv' python3.12 'brew install python@3.13'
    fi
}

# Sets $base_python to an interpreter that can make the venv.
find_python() {
    local candidate
    for candidate in python3 python3.13 python3.12 python3.11 python3.14; do
        command -v "$candidate" >/dev/null || continue
        if "$candidate" -c "import sys, venv, ensurepip; sys.exit(not $is_supported_python)" 2>/dev/null; then
            base_python="$candidate"
            return 0
        fi
    done
    return 1
}

# A stamp holds the requirements that were installed. It is written last, so an interrupted set-up starts again where pip
# left off.
is_installed() { # environment, requirements
    [ -x "$1/bin/python" ] && [ -f "$1/.installed" ] && [ "$(<"$1/.installed")" = "$(<"$2")" ]
}

has_packages() { # small | whole
    local torch=("$venv"/lib/python3.*/site-packages/torch/lib)
    [ -d "${torch[0]}" ] || return 1
    is_installed "$venv" "$requirements" || { [ "$1" = small ] && is_installed "$venv" "$small_requirements"; }
}

# Sets LIBTORCH, installing no more than this machine needs to train.
ensure_libtorch() {
    local python option='' found
    if has_packages small; then
        python="$venv/bin/python"
    elif find_python; then
        # `./test` needs torch in .venv, and a libtorch in another folder would have the C++ compiled again.
        python="$base_python" option=--or-packages
    elif python3 -c "$can_download_libtorch" 2>/dev/null; then
        # This Python cannot make .venv: its version has no wheels, or it lacks ensurepip, as on Colab and Kaggle.
        python=python3
    elif [ -n "$user_libtorch" ]; then
        link_libtorch "$user_libtorch"
        return
    else
        require python
    fi

    found="$(LIBTORCH="$user_libtorch" "$python" -I "$root/setup/find_libtorch.py" $option)" || exit 1
    case "$found" in
        small | whole)
            ensure_packages "$found"
            link_libtorch "$venv"/lib/python3.*/site-packages/torch ;;
        *) link_libtorch "$found" ;;
    esac
}

# Prints the folder of a release of libtorch in rlhf's cache. Each version has its own.
download_libtorch() { # release, small | whole
    require python
    "$base_python" -I "$root/setup/find_libtorch.py" --download "$1" "$2"
}

# Sets LIBTORCH. cargo notices another folder there, but not a PyTorch that was replaced in its folder.
link_libtorch() { # folder
    export LIBTORCH="$1"
    local header="${LIBTORCH_INCLUDE:-$1}/include/torch/headeronly/version.h" linked="$target/.libtorch-version"
    if cmp -s "$header" "$linked"; then return; fi

    if [ -f "$linked" ]; then
        require cargo
        cargo_in_checkout clean --quiet --profile quick --package torch-sys
        rm -f "$target/.quick-rlhf-rank"
    fi
    mkdir -p "$target"
    cat "$header" >"$linked"
}

# Sets LIBTORCH, and RLHF_PYTHON to a Python that imports torch and transformers.
ensure_python() {
    if [ -z "$user_libtorch" ] || [ -z "$user_python" ]; then ensure_packages whole; fi
    export RLHF_PYTHON="${user_python:-$venv/bin/python}"
    # The simulated GPUs need the whole set, whatever GPU this machine has.
    if [ -n "$user_libtorch${RLHF_LIBTORCH_RELEASE:-}" ]; then
        ensure_libtorch
    else
        link_libtorch "$venv"/lib/python3.*/site-packages/torch
    fi
}

lock_descriptor_9='
import fcntl, sys
try:
    fcntl.flock(9, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    print("waiting for another set-up of this checkout to end", file=sys.stderr)
    fcntl.flock(9, fcntl.LOCK_EX)
except OSError:
    pass  # The home directories of some clusters have no locks.
'

ensure_packages() { # small | whole
    if has_packages "$1"; then return; fi
    require python
    mkdir -p "$logs"
    # The lock belongs to descriptor 9, so it lasts after the process that takes it, to the end of this block.
    {
        "$base_python" -c "$lock_descriptor_9"
        if has_packages "$1"; then
            return
        elif [ "$1" = small ]; then
            install "libtorch (560 MB, once)" "$venv" "$small_requirements" --no-deps --no-compile
        else
            install "PyTorch and its dependencies (about 3 GB, once)" "$venv" "$requirements" --no-compile
        fi
    } 9>"$logs/lock"
}

make_environment() { # environment, Python
    if "$1/bin/python" -m pip --version >/dev/null 2>&1; then return; fi
    step "creating a Python environment in ${1##*/}" venv "$2" -m venv --clear "$1" || exit 1
}

install() { # what, environment, requirements, options of pip…
    local what="$1" environment="$2" list="$3" package
    shift 3
    rm -f "$environment/.installed"
    make_environment "$environment" "$base_python"
    # pip takes a package that it was interrupted in for installed. INSTALLER is written when all its files are there.
    for package in "$environment"/lib/python3.*/site-packages/*.dist-info; do
        if [ ! -f "$package/INSTALLER" ]; then rm -rf "$package"; fi
    done
    # Constraints, such as those of NGC's images, are meant for the user's own environment.
    PIP_CONSTRAINT=/dev/null PIP_USER=0 step "installing $what into ${environment##*/}" packages \
        "$environment/bin/python" -m pip install --disable-pip-version-check --no-input "$@" -r "$list" || exit 1
    printf '%s' "$(<"$list")" >"$environment/.installed"
}

# Sets RLHF_TOOLS_PYTHON to a Python with trackers and linters, and without torch.
ensure_tools() {
    local tools="$root/.venv-tools" list="$root/tests/requirements.txt"
    if ! is_installed "$tools" "$list"; then
        require python
        install "trackers and linters" "$tools" "$list" --no-compile
    fi
    export RLHF_TOOLS_PYTHON="$tools/bin/python"
}

# Makes an environment that has the packages of RLHF_PYTHON, and more.
ensure_layered() { # what, environment, requirements, options of pip…
    local shared site
    if is_installed "$2" "$3"; then return; fi
    require python
    shared="$("$RLHF_PYTHON" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
    PYTHONPATH="$shared" install "$@" --no-compile
    for site in "$2"/lib/python3.*/site-packages; do printf '%s\n' "$shared" >"$site/shared.pth"; done
}

# Sets RLHF_LONG_PYTHON to a Python that also has the packages that only the long tests need.
ensure_long() {
    ensure_layered "packages of the long tests" "$root/.venv-long" "$root/tests/requirements-long.txt"
    export RLHF_LONG_PYTHON="$root/.venv-long/bin/python"
    ensure_layered "the vocabulary of gpt-oss" "$root/.cache/vocabulary" "$root/tests/requirements-vocabulary.txt"
    ensure_templates
}

# Sets RLHF_TEMPLATES to a folder with the chat templates of transformers, TRL, vLLM and SGLang.
ensure_templates() {
    export RLHF_TEMPLATES="$root/.cache/templates"
    collect_templates "$RLHF_TEMPLATES" 'transformers|trl|vllm|sglang' "$RLHF_LONG_PYTHON"
}

# Sets RLHF_TRL_TEMPLATES to a folder with those of TRL alone, which are a small download.
ensure_trl_templates() {
    export RLHF_TRL_TEMPLATES="$root/.cache/trl-templates"
    collect_templates "$RLHF_TRL_TEMPLATES" trl "$RLHF_TOOLS_PYTHON"
}

collect_templates() { # folder, pattern of package names, python
    local packages
    packages="$(grep -hE "^($2)==" "$requirements" "$root"/tests/{.,engines}/requirements-*.txt)"
    if [ -f "$1/.installed" ] && [ "$(<"$1/.installed")" = "$packages" ]; then return; fi
    rm -rf "$1"
    # shellcheck disable=SC2086  # one argument per package
    step "collecting published chat templates" templates "$3" "$root/tests/reference/published_templates.py" "$1" $packages || exit 1
    printf '%s' "$packages" >"$1/.installed"
}

# Puts a program on the PATH, installing it into .cache if it is missing: conda-forge's build, or else from its crate.
ensure_program() { # name
    local prefix="$root/.cache/$1"
    PATH="$PATH:$prefix/bin"
    if command -v "$1" >/dev/null; then
        return
    elif find_conda >/dev/null; then
        ensure_conda "$1" "$1"
    else
        step "building $1" "$1" cargo install --debug --locked --root "$prefix" "$1" || exit 1
    fi
}

find_conda() { command -v micromamba || command -v mamba || command -v conda; }

# Installs packages of conda-forge into a folder of .cache, once.
ensure_conda() { # folder, packages…
    local prefix="$root/.cache/$1" conda
    shift
    if [ -f "$prefix/.installed" ] && [ "$(<"$prefix/.installed")" = "$*" ]; then return; fi
    if ! conda="$(find_conda)"; then
        say "missing: micromamba, mamba or conda, to install $*"
        exit 1
    fi
    rm -rf "$prefix"
    step "installing $1" conda "$conda" create --yes --override-channels --channel conda-forge --prefix "$prefix" "$@" || exit 1
    printf '%s' "$*" >"$prefix/.installed"
}

# For executables that start without `rlhf`, which sets this path for the ranks.
use_libtorch() {
    local libraries="$LIBTORCH/lib" nvidia
    for nvidia in "${LIBTORCH%/torch}"/nvidia/*/lib; do
        if [ -d "$nvidia" ]; then libraries="$libraries:$nvidia"; fi
    done
    export LD_LIBRARY_PATH="${RLHF_CUDA:+$RLHF_CUDA:}$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    export DYLD_LIBRARY_PATH="$libraries${DYLD_LIBRARY_PATH:+:$DYLD_LIBRARY_PATH}"
}

# With the features of the whole workspace, as tests have them: for one package all its dependencies would be built again.
build_example() { # name
    cargo_in_checkout build --profile quick --quiet --workspace --example "$1"
}

# Sets RLHF_SMOLLM2 to the model that tests and measurements read, downloading it first where it is not in the cache.
ensure_smollm2() {
    local record="$logs/smollm2"
    if [ -z "${RLHF_SMOLLM2:-}" ]; then
        mkdir -p "$logs"
        if [ ! "$record" -nt "$root/setup/model.py" ] || [ ! -f "$(<"$record")/model.safetensors" ]; then
            "$RLHF_PYTHON" "$root/setup/model.py" >"$record" || exit 1
        fi
        RLHF_SMOLLM2="$(<"$record")"
    fi
    export RLHF_SMOLLM2
}

# Builds unless the executable is newer than every source it was built from. The stamp carries the time
# at which that build started and the libtorch it linked.
ensure_built() { # rlhf | rlhf-rank, which brings both
    local executable="$target/quick/$1" stamp="$target/.quick-$1"
    if is_built "$executable" "$stamp"; then return; fi
    require cargo cxx
    mkdir -p "$target" "$logs"
    # One build at a time. Without a Python that locks, cargo's own lock still keeps builds apart.
    {
        if find_python; then "$base_python" -c "$lock_descriptor_9"; fi
        is_built "$executable" "$stamp" || build "$stamp"
    } 9>"$logs/build.lock"
}

is_built() { # path of the executable, its stamp
    [ -x "$1" ] && [ -f "$2" ] && [ "$(<"$2")" = "${LIBTORCH:-}" ] &&
        [ -z "$(cd "$root" && find "${sources[@]}" -newer "$2" -print -quit)" ]
}

build() { # stamp
    local stamp="$1" plain="$target/.quick-rlhf" what=rlhf
    local flags=(--workspace)
    if [ "$stamp" = "$plain" ]; then flags+=(--bin rlhf); else flags+=(--bins) what="rlhf and rlhf-rank"; fi
    if [ ! -x "$target/quick/rlhf" ]; then what="$what (up to 15 minutes on two cores, once; the last steps are the longest)"; fi

    # `rlhf` itself, which knows no libtorch, is built along and not to be built again.
    : >"$plain.$$"
    printf '%s' "${LIBTORCH:-}" >"$stamp.$$"
    if ! step "building $what" build cargo_with_progress build --profile quick "${flags[@]}"; then
        rm -f "$stamp.$$" "$plain.$$"
        exit 1
    fi
    mv "$stamp.$$" "$stamp"
    if [ "$stamp" != "$plain" ]; then mv "$plain.$$" "$plain"; fi
}
