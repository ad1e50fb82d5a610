"""Runs `kvstore node` with JSON options. Skipping the CLI parser halves the start-up time."""

import json
import os
import sys
from dataclasses import fields, replace

from kvstore.config import StoreOptions
from kvstore.node.options import NodeOptions
from kvstore.node.process import run_node

given = json.loads(sys.argv[1])
memory = {each.name: given.pop(each.name) for each in fields(StoreOptions) if each.name in given}
options = NodeOptions(memory=replace(NodeOptions().memory, **memory), **given)
sys.exit(run_node(options, environment=os.environ, out=sys.stdout, err=sys.stderr, until_eof=True))
