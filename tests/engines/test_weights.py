"""What names a model in its blocks' keys (integrations/weights.py)."""

import pytest

from kvstore.integrations.weights import model_name

HUB = "/cache/hub/models--distilbert--distilgpt2/snapshots"


@pytest.mark.parametrize(
    "named",
    ["distilgpt2", "distilbert/distilgpt2", "/models/distilgpt2", f"{HUB}/2290a62682d0"],
)
def test_one_model_has_one_name_wherever_it_lies(named: str) -> None:
    assert model_name(named) == "distilgpt2"
