#!/bin/sh
# The first attempt uses up the input, so only the next call can succeed.
printf '%s\n' 'CALL lock_accounts();' 'INSERT INTO payments VALUES (900);' |
    holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- psql -v ON_ERROR_STOP=1
