#!/bin/sh
# Like mail, the filter needs a moment after the end of its input.
cat > job << 'END'
set -e
exec > >(text=$(cat); sleep 0.5; echo "$(date) $text" >> log) 2>&1
psql -c 'CALL lock_accounts(); INSERT INTO payments VALUES (900)'
END
exec holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- bash job
