#!/bin/sh
# Installs the command `peer` for the current user, with a tested Python and the build of PyTorch that suits the GPU.
# It needs no root privileges, and changes nothing outside ~/.local except for adding ~/.local/bin to the PATH.
set -eu

uv_version=0.14.0
python_version=3.15

# A bootstrap node neither trains nor reads data. hivemind requires the first four, but its DHT does not use them.
not_for_bootstrap='torch numpy scipy grpcio-tools transformers peft tokenizers safetensors huggingface-hub pyarrow
    fsspec matplotlib'

folder=${XDG_DATA_HOME:-$HOME/.local/share}/peerloom
bin=${XDG_BIN_HOME:-$HOME/.local/bin}

usage() {
    cat <<END
Usage: sh install.sh [auxiliary | bootstrap] [--torch BUILD] [--python PYTHON]

  auxiliary        Install for \`peer auxiliary\`, without CUDA.
  bootstrap        Install for \`peer bootstrap\`, without PyTorch.
  --torch BUILD    The build of PyTorch: cu132, rocm10.0 or cpu.  [default: the one for the GPU]
  --python PYTHON  The path of Python $python_version.  [default: download it]

This script installs the source code that it is part of. To uninstall: rm -r '$folder' '$bin/peer'
END
}

say() {
    echo "peerloom: $*" >&2
}

fail() {
    say "$@"
    exit 1
}

parse_arguments() {
    role=peer
    build=
    python=
    while [ $# -gt 0 ]; do
        case $1 in
            auxiliary | bootstrap) role=$1 ;;
            --torch) build=${2:?give the name of a build, such as cpu} && shift ;;
            --python) python=${2:?give the path of a Python} && shift ;;
            -h | --help) usage && exit ;;
            *) usage >&2 && exit 2 ;;
        esac
        shift
    done
}

check_system() {
    case "$(uname -s) $(uname -m)" in
        'Linux x86_64' | 'Linux aarch64')
            getconf GNU_LIBC_VERSION >/dev/null 2>&1 || fail "this Linux has no glibc; use one such as Debian or Ubuntu"
            ;;
        'Darwin arm64') ;;
        MINGW* | MSYS* | CYGWIN*) fail "run 'wsl --install' in PowerShell, and repeat this command in Ubuntu" ;;
        *) fail "$(uname -sm) is not supported; use Linux on x86-64 or 64-bit Arm, or a Mac with Apple silicon" ;;
    esac
    if [ "$role" != peer ] && [ "$(id -u)" = 0 ]; then
        say "warning: a public node should not run as root. To create a user for it, and repeat this command there:"
        say "  useradd -m -s /bin/bash peerloom && loginctl enable-linger peerloom && su - peerloom"
    fi
}

copy_source() {
    source=$(dirname "$0")
    [ -f "$source/peer/system/torch_builds.py" ] || fail "run this script in a complete copy of the source code"
    # setuptools builds in place, and would also install the files of an earlier build.
    (cd "$source" && tar -c pyproject.toml constraints.txt README.md LICENSE peer cli) | tar -x -C "$scratch/source"
}

# peerloom has its own copy of uv, since one that the user has installed may be too old.
find_uv() {
    uv=$folder/uv/bin/uv
    case $("$uv" --version 2>/dev/null) in "uv $uv_version" | "uv $uv_version "*) return ;; esac
    say "downloading uv $uv_version"
    if curl -LsSf -o "$scratch/uv.sh" "https://astral.sh/uv/$uv_version/install.sh" 2>"$scratch/uv.log" &&
        UV_UNMANAGED_INSTALL=$folder/uv/bin sh "$scratch/uv.sh" >"$scratch/uv.log" 2>&1; then
        return
    fi
    python3 -m pip install -q --no-cache-dir --upgrade --target "$folder/uv" "uv==$uv_version" >>"$scratch/uv.log" 2>&1 ||
        fail "cannot download uv from astral.sh or PyPI; check the connection, and try again: $(cat "$scratch/uv.log")"
}

# uv's Python is preferred, because it has the headers that torch.compile needs, and no system upgrade replaces it.
find_python() {
    [ -z "$python" ] || return 0
    python=$python_version
    say "downloading Python $python"
    "$uv" python install -q --no-bin "$python" 2>"$scratch/python.log" && return
    python=$("$uv" python find --no-project --system "$python_version" 2>/dev/null) ||
        fail "cannot download Python; install Python $python_version, and try again: $(cat "$scratch/python.log")"
    say "that has failed, so $python is used instead"
}

choose_build() {
    [ -z "$build" ] || return 0
    if [ "$role" = peer ]; then
        build=$(cd "$scratch/source" && "$uv" run -q --no-project --isolated --python "$python" \
            --with "$(grep '^nvidia-ml-py==' constraints.txt)" python -B -m peer.system.torch_builds)
    else
        build=cpu
    fi
}

install_tool() {
    set -- --python "$python" --constraints constraints.txt --force --reinstall-package peerloom
    if [ "$role" = bootstrap ]; then
        # shellcheck disable=SC2086  # one name per line
        printf '%s\n' $not_for_bootstrap >"$scratch/excludes.txt"
        set -- "$@" --excludes "$scratch/excludes.txt" .
    else
        say "installing with the build '$build' of PyTorch"
        case "$(uname -s) $build" in
            'Linux cu132' | Darwin*) ;; # These are the builds on PyPI.
            # uv has no name for this index. The packages whose pinned versions it lacks come from PyPI.
            *rocm*) set -- "$@" --index "https://download.pytorch.org/whl/$build" --index-strategy unsafe-first-match ;;
            *) set -- "$@" --torch-backend "$build" ;;
        esac
        # With pip, the optional packages that an error message asks for can be added.
        set -- "$@" --with pip
        if [ "$role" = peer ]; then set -- "$@" '.[qlora]'; else set -- "$@" .; fi
    fi
    # The PATH is dealt with below, so uv need not warn of it.
    (cd "$scratch/source" && PATH=$PATH:$bin "$uv" tool install "$@") ||
        fail "the installation has failed. Check the connection and the free space in '$folder', and try again." \
            "If only download.pytorch.org is unreachable, --torch cu132 needs just PyPI, and also runs on a CPU"
    "$uv" cache clean -q
}

check_compiler() {
    [ "$role" = peer ] && [ "$build" != cpu ] || return 0
    (cd "$scratch/source" && "$uv" run -q --no-project --isolated --python "$python" python -B -m peer.system.compiler)
}

explain_next_step() {
    peer=peer
    case ":$PATH:" in
        *":$bin:"*) ;;
        *)
            "$uv" tool update-shell >/dev/null 2>&1 || say "add $bin to your PATH"
            peer=$bin/peer
            ;;
    esac
    version=$("$bin/peer" --version)
    say "version ${version#peer } is installed. Next, run:"
    case $role in
        peer) echo "  $peer join LINK    # or try it on this machine alone: $peer swarm" ;;
        auxiliary) echo "  $peer auxiliary LINK" ;;
        bootstrap) echo "  $peer bootstrap --announce HOST" ;;
    esac
}

main() {
    parse_arguments "$@"
    check_system
    # /tmp is not used, because a small server keeps it in memory.
    scratch=$folder/tmp.$$
    mkdir -p "$scratch/source"
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 130' HUP INT TERM
    export UV_TOOL_DIR="$folder/tools" UV_TOOL_BIN_DIR="$bin" UV_PYTHON_INSTALL_DIR="$folder/python"
    export UV_CACHE_DIR="$folder/cache" TMPDIR="$scratch"
    copy_source
    find_uv
    find_python
    choose_build
    install_tool
    check_compiler
    explain_next_step
}

main "$@" </dev/null
