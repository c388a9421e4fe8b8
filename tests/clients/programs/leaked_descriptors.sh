#!/bin/sh
# Like a runner of CI, the launcher leaves a pipe and a socket open, from which the job reads nothing.
cat > launcher << 'END'
mkfifo "events-$$"
bank=${BANK#http://}
exec 106<> "events-$$" 107<> "/dev/tcp/${bank/://}"
exec "$@"
END
exec bash launcher holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- \
    psql -c 'CALL lock_accounts(); INSERT INTO payments VALUES (900)' < /dev/null
