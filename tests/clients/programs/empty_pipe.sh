#!/bin/sh
# Like cron, this passes a pipe that is empty and closed.
true | {
    cat
    holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- \
        psql -c 'CALL lock_accounts(); INSERT INTO payments VALUES (900)'
}
