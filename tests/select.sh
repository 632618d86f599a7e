# shellcheck shell=bash disable=SC2034  # `./test` reads the variables
# Finds the test binaries that hold some tests from the sources, since asking cargo would build them all.

# Prints "FILE NAME" for every test.
list_tests() {
    grep -rlF --include='*.rs' '#[test]' lang stdlib kernels interpreter tests | xargs awk '
        /^ *#\[test\]/ { is_test = 1 }
        is_test && match($0, /fn [a-z0-9_]+/) { print FILENAME, substr($0, RSTART + 3, RLENGTH - 3); is_test = 0 }'
}

# Prints the lines of `list_tests` whose file or name contains a name. Of `module::test`, all parts must occur.
matching() { # names…
    awk -v names="$*" '
        BEGIN { count = split(names, name, " ") }
        {
            is_match = count == 0
            for (i = 1; i <= count; i++) {
                parts = split(name[i], part, "::")
                found = 0
                for (j = 1; j <= parts; j++) found += part[j] == "" || part[j] == "tests" || index($0, part[j]) > 0
                if (found == parts) is_match = 1
            }
        }
        is_match'
}

# Sets `targets` to cargo's options for the tests, and says what they need. Fails if there are none.
select_tests() { # crate or "", names…
    local crate="$1" tests file folder package
    shift
    tests="$(list_tests | matching "$@")"
    # With these two packages, dependencies have the features of the whole workspace, and are not compiled again.
    targets=(-p rlhf -p rlhf-tests)
    needs_set_up=false needs_executables=false has_slow=false
    for file in $(cut -d' ' -f1 <<<"$tests" | uniq); do
        folder="${file%/*}"
        while [ ! -f "$folder/Cargo.toml" ]; do folder="${folder%/*}"; done
        { read -r _ && IFS='"' read -r _ package _; } <"$folder/Cargo.toml"
        case "$crate" in "" | "$package" | "${folder##*/}") ;; *) continue ;; esac
        add_target -p "$package"
        case "$tests" in *"$file slow_"*) has_slow=true ;; esac
        case "$package ${file#"$folder"/}" in
            "rlhf src/"*) add_target --bin rlhf ;;
            *" src/"*) add_target --lib ;;
            *) add_target --test "${folder##*/}" ;;
        esac
        case "${folder##*/}" in
            lang | graph | stdlib | shipped | checkpoint | formats | plan | reports) ;;
            tests) needs_set_up=true needs_executables=true ;;
            *) needs_set_up=true ;;
        esac
    done
    [ ${#targets[@]} -gt 4 ]
}

add_target() { # option, its value if any
    case " ${targets[*]} " in *" $* "*) ;; *) targets+=("$@") ;; esac
}
