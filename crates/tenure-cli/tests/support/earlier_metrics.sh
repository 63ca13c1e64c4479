#!/bin/sh
# Uses of --metrics-file that 0.1.2 broke. $0 is the command, and the release check also passes that of 0.1.1.
set -eu
touch target.prom
ln -s target.prom link.prom
echo '# A placeholder.' >placeholder.prom
for file in link.prom placeholder.prom new.prom; do
    for status in 0 3; do
        "$0" run --engine sqlite:locks --metrics-file "$file" backup -- sh -c "exit $status" || true
        echo 'backup_size_bytes 7' >>"$file"
        grep -q "^tenure_run_exit_code.* $status.000" "$file"
        grep -q '^tenure_run_last_success' "$file"
        [ "$(grep -c backup_size_bytes "$file")" = 1 ]
    done
done
