#!/usr/bin/env bash
# Runs the searches that the models list, with the model checker Spin.
#
#     scripts/check-models.sh [MODEL [PART]]
#
# PART selects the searches whose lines contain it. A model lists each search in a line of one of these forms:
#
#     //? holds: OPTION...            No assertion may fail, and the search must be complete.
#     //? violates NAME: OPTION...    The assertion NAME must fail, because the options remove a rule.
#     //? reaches NAME: OPTION...     Some execution must reach the state that the assertion of NAME excludes.
#
# Each search has a folder in target/models. The file `trail.txt` there has the steps of its counterexample.
set -euo pipefail
cd "$(dirname "$0")/.."

max_depth=1000000
max_megabytes=6000

# Prints the number of states, or fails with the reason. Spin exits with status 0 in either case.
judge() { # EXPECTATION
    local violation
    violation=$(grep -m 1 '^pan:1: ' result.txt || true)
    if grep -qE 'max search depth too small|out of memory|-DMEMLIM bound|VECTORSZ' result.txt; then
        echo 'the search was cut short'
        return 1
    elif [ "$1" = holds ] && [ -n "$violation" ]; then
        echo "${violation#pan:1: }"
        return 1
    elif [ "$1" = holds ] && { grep -q 'Search not completed' result.txt || ! grep -q 'errors: 0$' result.txt; }; then
        echo 'the search was cut short'
        return 1
    elif [ "$1" != holds ] && ! grep -qE "assertion violated .*\b${1#* }\b" <<<"$violation"; then
        echo "the expected counterexample was not found${violation:+; instead, ${violation#pan:1: }}"
        return 1
    fi
    awk '/states, stored/ { printf "%.0f states\n", $1 }' result.txt
}

search() { # MODEL LINE
    local expectation=${2%%:*} options optimization=-O1 begun=$SECONDS verdict=ok report
    local folder=target/models/${1##*/}/${2//[^[:alnum:]_]/-}
    read -ra options <<<"${2#*:}"
    [ "$expectation" != holds ] || optimization=-O2
    rm -rf "$folder" && mkdir -p "$folder" && cp "$1" "$folder/model.pml" && cd "$folder"
    if spin "${options[@]}" -a model.pml >result.txt 2>&1 &&
        cc -w "$optimization" -DSAFETY -DMEMLIM=$max_megabytes -o pan pan.c >>result.txt 2>&1 &&
        ./pan -n -m$max_depth -w25 >result.txt 2>&1; then
        report=$(judge "$expectation") || verdict=FAILED
    else
        report="the search could not be run: $(tail -n 3 result.txt)" verdict=FAILED
    fi
    [ ! -e model.pml.trail ] || spin "${options[@]}" -t -p -g model.pml >trail.txt 2>&1 || true
    printf '%-6s %3d s  %s  %s  (%s)\n' "$verdict" $((SECONDS - begun)) "$1" "$2" "$report"
    [ "$verdict" = ok ]
}

if [ "${1:-}" = --search ]; then
    search "$2" "$3"
    exit
fi

models=("${1:-}")
[ $# -gt 0 ] || models=(models/*.pml)
searches=()
for model in "${models[@]}"; do
    while IFS= read -r line; do
        [[ $line != *"${2:-}"* ]] || searches+=("$model" "$line")
    done < <(sed -n 's|^//? ||p' "$model")
done
if [ ${#searches[@]} -eq 0 ]; then
    echo 'check-models.sh: no search was selected' >&2
    exit 64
fi
printf '%s\0' "${searches[@]}" | xargs -0 -n 2 -P "${TENURE_SEARCHES:-2}" scripts/check-models.sh --search
