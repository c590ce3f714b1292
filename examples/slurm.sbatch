#!/bin/bash
# Runs a peer as a Slurm job that saves before its time limit and requeues itself. See docs/clusters.md.
#
#   sbatch --gres gpu:2 --input link.txt examples/slurm.sbatch peer join - --home ~/our-run --device cuda:0,cuda:1
#   sbatch --gres gpu:4 examples/slurm.sbatch torchrun --standalone --nproc-per-node gpu train.py
#
#SBATCH --job-name=peerloom
#SBATCH --nodes=1
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append

: "${1:?pass the command that starts the peer, such as: peer join}"

# By default, torchrun kills its workers 30 seconds after a signal.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-280}

# The shell runs a trap only while no command is in the foreground.
"$@" <&0 &
peer=$!

# Pass the warning on as SIGHUP, which torchrun forwards and no trainer intercepts. SIGUSR1 would kill torchrun.
warned=false
trap 'warned=true; kill -HUP "$peer"' USR1

# On scancel and preemption, the peer gets SIGTERM from Slurm. It would be killed as soon as this shell exits.
terminated=false
trap 'terminated=true' TERM

while kill -0 "$peer" 2>/dev/null; do
    wait "$peer" # returns early after each trap
done
wait "$peer"
status=$?

if $warned && ! $terminated; then
    exec scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
