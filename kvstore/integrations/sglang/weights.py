"""Fingerprints the weights, release and settings on which SGLang's KV depends."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, Final

from kvstore.errors import InvalidArgument
from kvstore.integrations.releases import unknown_settings
from kvstore.integrations.remote_code import code_digest
from kvstore.integrations.sglang.internals import (
    Weights,
    arguments,
    gpu,
    lora_facts,
    model_fields,
    own_code,
    own_config_classes,
    resolved_dtype,
    served_weights,
    sglang_version,
    tokenizer_source,
    updates,
    variables,
    weight_version,
)
from kvstore.integrations.sglang.settings import (
    KEYED,
    NEUTRAL,
    neutral_by_value,
    separating_by_model,
)
from kvstore.integrations.sglang.variables import NEUTRAL as NEUTRAL_VARIABLES
from kvstore.integrations.sglang.versions import SGLANG
from kvstore.integrations.sglang.writers import BACKENDS, OF_CODED_PAGES, activating
from kvstore.integrations.weights import (
    Identity,
    choice_facts,
    files_digest,
    identity_of,
    model_name,
    private_name,
    reads_tokenizer,
    setting_facts,
)

_log = logging.getLogger("kvstore.sglang")
_ADVICE: Final = 'name the weights yourself, by "weights" in the backend\'s extra config'
# Updated weights need a new name in the "weights" option. This dict holds the names used so far.
_updates_by_name: dict[str, int] = {}


def identify(named: str) -> tuple[str, Identity]:
    """Returns the model's name, and a hash of the weights, the SGLang release and the settings.

    `named` is the value of the "weights" option. If it is set, it is hashed instead of the weight
    files. Raises InvalidArgument.
    """
    of_server, weights = _server_facts(), served_weights()
    more, details = list(weights.settings.items()), dict[str, str]()
    if named and _updates_by_name.setdefault(named, updates()) != updates():
        raise InvalidArgument(f'the weights have been updated since they were named "{named}"')
    roles = ("the model", "the draft")
    besides = _files_besides_weights(*weights.sources[0])
    doubts = [f"this host lacks the weights' {name}" for name, digest in besides if not digest]
    if flag := weights.unread_because:
        doubts.append(f"with {flag}, the weights may not be those in the model's folder")
    if named:
        more += [('the option "weights"', named), ("--context-length", str(weights.context_length))]
        for role, (path, _) in zip(roles, weights.sources, strict=False):
            more.append((f"{role}'s name", model_name(path)))
    elif updates():
        raise InvalidArgument(f"the weights have been updated since the start; {_ADVICE}")
    elif doubts:
        _log.warning(
            '%s. Until the option "weights" names them, this server shares no KV', doubts[0]
        )
        more.append(('the option "weights"', private_name()))
    else:
        for role, (path, revision) in zip(roles, weights.sources, strict=False):
            files, config = _identify_files(_folder(path, revision, weights.download_dir), weights)
            more += [(f"{role}'s files", files.fingerprint), (f"{role}'s config.json", config)]
            # Hash the context length for LongRoPE models, because their KV depends on it.
            length = weights.context_length if "longrope" in config else ""
            more.append((f"{role}'s context length", str(length)))
            details |= {f"{name} of {role}": text for name, text in files.facts.items()}
    more += [(f"--lora-paths ({number})", text) for number, text in enumerate(lora_facts())]
    found = identity_of(None, more + of_server + besides)
    return model_name(weights.sources[0][0]), Identity(found.fingerprint, found.facts | details)


def coded_page_facts(config: Any) -> list[str]:
    """Returns what decides on the bytes of a coded page (see writers.py), beyond its sizes."""
    values, defaults = arguments()
    of_variables, usual = variables(())
    given = {name: x for name, x in (values | of_variables).items() if name in OF_CODED_PAGES}
    backends = sorted({str(values[name]) for name in BACKENDS if values[name]})
    settings = unknown_settings(given, defaults | usual, known=())
    return [gpu(), *filter(None, [resolved_dtype(config)]), *backends, *settings]


def generation() -> tuple[int, str]:
    """Returns a value that changes whenever the weights may have changed."""
    return updates(), weight_version()


def _server_facts() -> list[tuple[str, str]]:
    version = sglang_version()
    SGLANG.check(version)
    if warning := SGLANG.warning(version):
        _log.warning("%s", warning)
    values, defaults = arguments()
    neutral = NEUTRAL - separating_by_model(values, model_fields)
    settings = unknown_settings(values, defaults, known=KEYED | neutral | neutral_by_value(values))
    settings += unknown_settings(*variables(NEUTRAL_VARIABLES - activating()), known=())
    if settings:  # Log only the names of the settings, because their values may be secret.
        names = ", ".join(each.partition("=")[0] for each in settings)
        _log.warning("kvstore shares pages only with servers that agree in %s", names)
    release = [("SGLang's release", fact) for fact in SGLANG.namespace_facts(version)]
    return release + setting_facts(settings)


def _files_besides_weights(path: str, revision: str | None) -> list[tuple[str, str]]:
    """Returns the name and digest of other files that decide the KV.

    The digest is "" if this host lacks the files.
    """
    try:
        config = (_folder(path, revision, None) / "config.json").read_text()
    except (InvalidArgument, OSError):  # Such a server must name its weights.
        config = ""
    config += str(arguments()[0].get("json_model_override_args"))
    found = []
    digest = _files_digest(*tokenizer_source(), "tokenizer.json")
    if (digest or "engram" in config) and reads_tokenizer(model_fields()):
        found.append(("tokenizer.json", digest))
    if "auto_map" in config and (code := own_code()):
        repository, pattern = code
        found.append(("own code", _files_digest(repository, None, pattern)))
    if "auto_map" in config and (classes := own_config_classes()):
        found.append(("configuration class", code_digest(classes)))
    return found


def _files_digest(path: str, revision: str | None, pattern: str) -> str:
    try:
        # --download-dir applies only to the weights.
        return files_digest(_folder(path, revision, None), pattern)
    except InvalidArgument:
        return ""


def _identify_files(folder: Path, weights: Weights) -> tuple[Identity, str]:
    """Returns the fingerprint of the weight files, and the text of config.json."""
    load_format = None if SGLANG.is_literal(sglang_version()) else weights.load_format
    try:
        choice = choice_facts(weights.load_format, folder)
        return identity_of(folder, choice, load_format), (folder / "config.json").read_text()
    except (InvalidArgument, OSError):
        raise InvalidArgument(f"{folder} lacks config.json or weight files; {_ADVICE}") from None


def _folder(path: str, revision: str | None, download_dir: str | None) -> Path:
    """Returns the local folder that holds the model's files, without downloading anything."""
    if Path(path).is_dir():
        return Path(path)
    from huggingface_hub import snapshot_download

    where = {"revision": revision, "cache_dir": download_dir, "local_files_only": True}
    try:
        # SGLang downloads only some of a model's files, so accept an incomplete folder.
        return Path(snapshot_download(path, ignore_patterns="*", **where))
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"the files of {path} are not found ({error}); {_ADVICE}") from error
