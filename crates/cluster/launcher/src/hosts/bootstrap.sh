# Starts an agent on a host. The launcher sets $installed, $bytes, $identity, $arguments and $copy.
#
# A file is checked and executed through descriptor 4, so that no other user can replace it in
# between. The size rules out a link to some other program of root or of this user.
exe=/proc/self/fd/4
is_trusted() {
    case $(stat -Lc '%u %s %A' $exe) in
    "0 $1 -"????-??-? | "$(id -u) $1 -"????-??-?) ;;
    *) false ;;
    esac
}
start() {
    [ "$($exe agent --identify </dev/null)" = "$identity" ] && exec $exe agent $arguments
}
for file in "$installed" "$(command -v plurix)"; do
    [ -f "$file" ] && { is_trusted "$bytes" && start; } 4<"$file"
done
for dir in "$TMPDIR" /tmp /var/tmp "$XDG_RUNTIME_DIR" /dev/shm "$HOME" "$PWD"; do
    [ -n "$dir" ] && file=$(mktemp "$dir/plurix.XXXXXXXXXX" 2>/dev/null) || continue
    {
        # Executing the empty file fails on a noexec mount, and filling it fails on a full disk.
        { rm -f "$file" && is_trusted 0 && chmod 700 $exe && $exe </dev/null &&
            { fallocate -l "$bytes" $exe || head -c "$bytes" /dev/zero >$exe; }
        } 2>/dev/null || continue
        echo "$copy$(uname -sm)"
        $(command -v timeout >/dev/null && echo timeout 300) head -c "$bytes" 1<>$exe && start
        echo "cannot run the copy of plurix in $dir" >&2
        exit 1
    } 4<"$file"
done
echo "cannot copy plurix: the temporary and home directories are missing, full, read-only or" \
    "noexec; set TMPDIR on this host, or install the same plurix in its PATH with mode 755" >&2
exit 1
