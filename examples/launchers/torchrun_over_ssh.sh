#!/bin/bash
# A launcher for hosts without a scheduler: it divides the ranks among the hosts, and runs torchrun on each over SSH.
#
#   command = ["/usr/local/bin/torchrun_over_ssh.sh", "{processes}", "n1", "n2", "--"]
#
# The agent's user must be able to log in to each host without a password. The ranks end by themselves when the agent
# cancels the attempt, so this script need not reach them then.
set -eu
processes=$1 hosts=()
shift
while [ "$1" != -- ]; do hosts+=("$1") && shift; done
shift
python=$1 hosts=("${hosts[@]:0:processes}") count=${#hosts[@]}
port=$((20000 + RANDOM % 10000)) # two jobs may train at the same time

trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
for ((node = 0; node < count; node++)); do
  here=$(((processes + count - 1 - node) / count))
  remote=("$python" -P -m torch.distributed.run --nnodes "$count" --node-rank "$node" --nproc-per-node "$here"
    --master-addr "${hosts[0]}" --master-port "$port" --no-python "$@")
  ssh -n -o BatchMode=yes "${hosts[node]}" "$(printf '%q ' "${remote[@]}")" &
done
for ((node = 0; node < count; node++)); do wait -n; done
