# Sourced by scripts that measure three members of Holdfast. Starts them, and removes them when the script ends.
# Reads HOLDFAST_BIN and BASE_PORT; sets holdfast_bin, work_dir, pids and endpoints.

holdfast_bin=${HOLDFAST_BIN:?set HOLDFAST_BIN to the holdfast binary}
base_port=${BASE_PORT:-24890}
work_dir=$(mktemp -d)
pids=()
trap 'exec 2>/dev/null; { kill -9 "${pids[@]}"; wait; } || true; rm -rf -- "$work_dir"' EXIT
trap 'exit 130' INT TERM

client() { echo "http://127.0.0.1:$((base_port + 2 * $1))"; }
peer() { echo "http://127.0.0.1:$((base_port + 2 * $1 + 1))"; }

endpoints="$(client 0),$(client 1),$(client 2)"
peers="m0=$(peer 0),m1=$(peer 1),m2=$(peer 2)"
for member in 0 1 2; do
    "$holdfast_bin" --name "m$member" --data-dir "$work_dir/m$member" --initial-cluster "$peers" \
        --listen-client-urls "$(client "$member")" --advertise-client-urls "$(client "$member")" \
        --listen-peer-urls "$(peer "$member")" --initial-advertise-peer-urls "$(peer "$member")" \
        >>"$work_dir/m$member.log" 2>&1 &
    pids+=($!)
done
deadline=$((SECONDS + 60))
for member in 0 1 2; do
    until "$holdfast_bin" health --endpoints "$(client "$member")" --timeout 1s >/dev/null 2>&1; do
        if ((SECONDS > deadline)); then
            echo "the members do not start:" >&2
            tail -n 5 "$work_dir"/m?.log >&2
            exit 1
        fi
        sleep 0.1
    done
done
