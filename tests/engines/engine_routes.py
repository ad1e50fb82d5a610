"""Finds the POST routes in an engine's sources, including those that a flag enables."""

import ast
import re

from kvstore.conductor import routes

_DECLARES = re.compile(r"@[\w.]+\.(post|api_route|route)\(|\.add_(api_)?route\(")
# One engine can serve these routes, which generate, only read, or refer to its earlier output.
_FOR_ONE_ENGINE = """
    /api/chat /api/generate /api/show /close_session /cohere/v2/chat /cohere/v2/chat/render
    /detokenize /generate /get_weights_by_name /inference/v1/generate /invocations
    /is_scaling_elastic_ep /open_session /parse_function_call /ping /separate_reasoning /tokenize
    /v1/audio/transcriptions /v1/audio/translations /v1/chat/completions/batch
    /v1/chat/completions/derender /v1/chat/completions/render /v1/completions/derender
    /v1/completions/render /v1/detokenize /v1/messages/count_tokens /v1/messages/render
    /v1/responses/render /v1/responses/{response_id}/cancel /v1/tokenize /vertex_generate
"""


def assert_classified(folder):
    """Asserts that each route is listed once, in kvstore/conductor/routes.py or
    `_FOR_ONE_ENGINE`.
    """
    listed = [*routes.SCHEDULED, *routes.PREFILL_ONLY, *routes.BROADCAST, *_FOR_ONE_ENGINE.split()]
    found = post_routes(folder)
    assert len(listed) == len(set(listed))
    assert found > set(routes.SCHEDULED), f"the routes of {folder} are declared in another way"
    assert found <= set(listed), f"classify {sorted(found - set(listed))}"


def post_routes(folder):
    """Returns the POST routes declared in `folder`. A computed path is returned as source text."""
    found = set()
    for file in folder.rglob("*.py"):
        if _DECLARES.search(source := file.read_text()):
            for node in ast.walk(ast.parse(source)):
                for call in getattr(node, "decorator_list", ()):
                    found |= _posted(call, ("post", "api_route", "route"))
                found |= _posted(node, ("add_api_route", "add_route"))
    return found


def _posted(call, verbs):
    verb = getattr(getattr(call, "func", None), "attr", "")
    if verb not in verbs or (verb != "post" and "'POST'" not in ast.unparse(call)):
        return set()
    path = call.args[0] if call.args else next(k.value for k in call.keywords if k.arg == "path")
    if ast.unparse(path).startswith("os.environ.get("):
        path = path.args[-1]  # Use the environment variable's default.
    return {path.value if isinstance(path, ast.Constant) else ast.unparse(path)}
