#!/bin/sh
# The job cleans up at TERM, and exits with 0 without having paid.
cat > job << 'END'
trap 'echo cleaned up >> log; exit 0' TERM
curl --silent "$BANK/approval" &
wait $! && curl --silent --fail --request POST "$BANK/payments"
END
exec holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- sh job
