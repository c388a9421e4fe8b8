#!/bin/sh
# The shell decides whether this input is a file or a pipe.
holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- psql -v ON_ERROR_STOP=1 << END
CALL lock_accounts();
INSERT INTO payments VALUES (900);
END
