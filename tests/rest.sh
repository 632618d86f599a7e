# shellcheck shell=bash disable=SC2034  # `./test` reads the variable
# nextest's filter for the tests of `./test --rest`. `./test` runs all others but the slow ones, so none is left out.

rest_tests='(package(rlhf-tests) and not test(/^tidy::/))'
