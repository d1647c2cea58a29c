# Shared by .ci/run and .ci/full: the environment, the build folder, and a table of steps with their durations.
export CI=true CARGO_TERM_COLOR=never
# Everything is linted. With the same wrapper and features, the slow checks reuse the gate's build.
export RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/clippy-wrapper TEST_FEATURES=--all-features
source tests/build-settings
# Every run tests the same cases, so that a failed property can be reproduced. A plain `cargo test` draws new ones.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

# Compiled dependencies are kept between checkouts, unless the caller names a build folder.
if [ -z "${CARGO_TARGET_DIR-}" ]; then
    cache=${XDG_CACHE_HOME:-$HOME/.cache}/ultrakv
    cache_gib_max=12
    export CARGO_TARGET_DIR=$cache/target
    mkdir -p "$cache"
    exec 9>"$cache/lock"
    flock --nonblock 9 || { echo "waiting for another run that uses $cache" >&2; flock --wait 7200 9; }
    # Cargo never deletes the output of old dependencies or compilers.
    if [ "$(du -s -BG "$cache" | cut -dG -f1)" -gt "$cache_gib_max" ]; then
        rm -rf "$CARGO_TARGET_DIR"
    fi
fi

# Cargo identifies a dependency by version, features, flags and compiler, but our own crates by the times of their files, which a move, a
# copy or another checkout can set back. No change keeps a file's path, inode and time of status change. So a file that differs in these
# from the last run, and looks older than the last build, gets the present time.
identify_files() {
    git ls-files -z --cached --others --exclude-standard | { xargs -0 stat --printf "%i %.9Z $PWD/%n\0" 2>/dev/null || true; } |
        LC_ALL=C sort -z
}
mkdir -p "$CARGO_TARGET_DIR"
last_build=$(find "$CARGO_TARGET_DIR" -type f -printf '%T@ %p\n' | sort -n | tail -1 | cut -d' ' -f2-)
touch "$CARGO_TARGET_DIR/files"
identify_files | LC_ALL=C comm -z -23 - "$CARGO_TARGET_DIR/files" | cut -z -d' ' -f3- | while IFS= read -rd '' file; do
    [ -z "$last_build" ] || [ "$file" -nt "$last_build" ] || touch --no-create "$file"
done
identify_files >"$CARGO_TARGET_DIR/files"
ULTRAKV_BIN=$(realpath -m "$CARGO_TARGET_DIR/debug/ultrakv")
export ULTRAKV_BIN

table=()
step() { # step NAME COMMAND...
    local name=$1 began=$SECONDS
    shift
    echo "=== $name: $*"
    # Without the lock, which a process left behind would otherwise keep.
    "$@" 9>&-
    table+=("$(printf '%5ds  %s' $((SECONDS - began)) "$name")")
}

print_table() {
    printf '\nwhat ran:\n'
    printf '%s\n' "${table[@]}"
    printf '%5ds  total\n' "$SECONDS"
}
