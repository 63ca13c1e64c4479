exec </dev/null
end_tree() {
    kill -STOP "$1"
    for child in $(cat /proc/"$1"/task/*/children || pgrep -P "$1"); do
        end_tree "$child"
    done
    kill -KILL "$1"
}
(
    COMMAND
) &
trap '' HUP INT PIPE QUIT TERM
while kill -0 $! 2>/dev/null; do
    printf ' ' >&2 || end_tree $! 2>/dev/null
    sleep 0.05 || sleep 1 || break
done
wait $!
