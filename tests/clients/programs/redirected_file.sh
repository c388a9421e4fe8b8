#!/bin/sh
# The retry needs the file again, but without the line that the script has taken.
printf '%s\n' 'batch 7' 'BEGIN;' 'INSERT INTO payments VALUES (900);' 'CALL lock_accounts();' 'COMMIT;' > charge.sql
{
    read -r title
    echo "charging $title"
    holdfast lock "$JOB" --once 1 ${PAUSE:+--retry-pause "$PAUSE"s} -- psql -v ON_ERROR_STOP=1
} < charge.sql
