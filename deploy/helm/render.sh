#!/usr/bin/env bash
# Renders the chart with example-values.yaml, for use without Helm:
#   bash deploy/helm/render.sh [FOLDER]      by default deploy/kubernetes
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
for file in masters.yaml nodes.yaml holders.yaml engine.yaml; do
  objects=$(helm template kvstore "$here/kvstore" --values "$here/example-values.yaml" --show-only "templates/$file")
  {
    echo "# deploy/helm/render.sh makes this file. deploy/helm/example-values.yaml says what it needs."
    grep -v -e '^# Source: ' -e '^$' <<<"$objects"
  } >"${1:-$here/../kubernetes}/$file"
done
