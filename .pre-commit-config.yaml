# The quick checks of .ci/run. The tools come from the active environment, so that their versions are
# CI's own: pip install -c .ci/requirements.txt pre-commit ruff clang-format
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --force-exclude --fix
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: clang-format
        name: clang-format
        entry: clang-format -i
        language: system
        files: \.(h|cc|cu)$
