#!/bin/sh
# The first attempt uses up the pipe that its argument names, so only the next call can succeed.
cat > script << 'END'
holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- \
    psql -v ON_ERROR_STOP=1 -f <(printf '%s\n' 'CALL lock_accounts();' 'INSERT INTO payments VALUES (900);')
END
exec bash script
