#!/bin/sh
# Applies a table of selectors, such as long-parts.txt, to the test names on stdin.
#
#   select.sh TABLE          prints "KEY TEST" for each test that a selector of KEY matches
#   select.sh TABLE --check  prints nothing, and fails if a selector matches no test
#
# A selector is the path of a module, in which `*` stands for any number of modules.
set -eu
exec awk -v table="${1:?usage: select.sh TABLE [--check]}" -v check="${2:-}" '
    function apply(key, list,    words, count, word, pattern, test, found) {
        count = split(list, words)
        for (word = 1; word <= count; word++) {
            pattern = words[word]
            if (pattern ~ /^@/ && substr(pattern, 2) in selectors) {
                apply(key, selectors[substr(pattern, 2)])
                continue
            }

            gsub(/\*::/, "([^:]+::)*", pattern)
            pattern = "^" pattern "::"
            found = 0
            for (test = 1; test <= test_count; test++) {
                if (tests[test] !~ pattern) continue
                found = 1
                if (!check && !printed[key, test]++) print key, tests[test]
            }
            if (check && !found) {
                print table ": " words[word] " matches no test" >"/dev/stderr"
                failed = 1
            }
        }
    }

    NR != FNR { tests[++test_count] = $0; next }
    /^[a-z]/ {
        if (!($1 in selectors)) keys[++key_count] = $1
        selectors[$1] = selectors[$1] substr($0, length($1) + 1)
    }
    END {
        for (at = 1; at <= key_count; at++) apply(keys[at], selectors[keys[at]])
        exit failed
    }
' "$1" -
