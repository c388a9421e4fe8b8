# Reads the commands of the manual. The caller sets `root` to the repository, and `addresses` to a script for sed.
# shellcheck shell=bash disable=SC2154

# block PAGE HEADING [NUMBER [LANGUAGE]]: a block of a page in docs/operate, or else a command that fails. The default is shell.
block() {
    awk -v heading="$2" -v wanted="${3:-1}" -v opening="\`\`\`${4:-sh}" '
        !inside && sub(/^#+ /, "") { here = $0 == heading } /```/ { inside = 0 } inside
        here && index($0, opening) { inside = ++count == wanted } END { if (count < wanted) print "false" }' \
        "$root/docs/operate/$1.md" | sed "$addresses"
}
