name: Bug report
description: Something fails, hangs, misses or is slow. For a vulnerability, read SECURITY.md first.
body:
  - type: textarea
    id: behaviour
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Give the commands or the program, and with an engine its version, model and flags.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: The output of `kvstore doctor`
      description: Run it in the environment that has the fault. With a node or a cluster, add `--connect HOST:PORT`.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste those of the engine, the node and the master. Remove tokens and prompts first.
      render: text
