"""Fits a cost model to times that were measured on the user's own hardware.

Each formula of `CostModel` is linear in its coefficients, so least squares finds them. The fit
minimises relative errors, which gives short and long prompts equal weight. A term whose coefficient
would be negative is dropped.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
import numpy.typing as npt

from kvstore.conductor.cost import CostModel
from kvstore.conductor.samples import SAMPLES_MIN, read_samples
from kvstore.errors import InvalidArgument

__all__ = ["DECODE_COLUMNS", "PREFILL_COLUMNS", "SAMPLES_MIN", "Fit", "fit", "read_samples"]

PREFILL_COLUMNS: Final = ("tokens", "cached_tokens", "seconds")
DECODE_COLUMNS: Final = ("requests", "context_tokens", "seconds")
LENGTHS_MIN: Final = 3  # A quadratic fit needs at least three different prompt lengths.
OFF_MAX: Final = 0.25  # A fit is rejected if its median relative error exceeds this limit.
# A regression term is dropped if it explains less than a millionth of the measured time.
_TERM_SHARE_MIN: Final = 1e-6
Rows = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Fit:
    """Holds a fitted cost model, with its (median, maximum) relative errors over the samples."""

    model: CostModel
    prefill_errors: tuple[float, float]
    # `decode_errors` is None if the user supplied no decode measurements.
    decode_errors: tuple[float, float] | None


def fit(base: CostModel, name: str, prefill: Rows, decode: Rows | None) -> Fit:
    """Returns a copy of the cost model `base`, fitted to measured prefill and decode times.

    PREFILL_COLUMNS and DECODE_COLUMNS describe the two input tables. Raises InvalidArgument if too
    few prompt lengths were measured, or if the fit is poor.
    """
    tokens, cached, seconds = prefill.T
    if len(np.unique(tokens)) < LENGTHS_MIN:
        raise InvalidArgument(f"prefill: give prompts of {LENGTHS_MIN} different lengths or more")
    terms = [np.ones_like(tokens), tokens - cached, tokens**2 - cached**2, cached]
    factors = factors_of(terms, seconds)
    model = replace(
        base,
        name=name,
        source=f"{len(prefill)} prefills, {0 if decode is None else len(decode)} decode steps",
        prefill_s=factors[0],
        prefill_token_s=factors[1],
        prefill_pair_s=factors[2],
        load_bytes_per_s=base.token_bytes / factors[3] if factors[3] else base.load_bytes_per_s,
    )
    decode_errors = None
    if decode is not None:
        requests, context, step_s = decode.T
        of_step = factors_of([np.ones_like(requests), requests, context], step_s)
        model = replace(
            model, step_s=of_step[0], step_request_s=of_step[1], step_token_s=of_step[2]
        )
        decode_errors = _errors([model.step(r, c) for r, c, _ in decode.tolist()], step_s)
    expected = [model.prefill(int(t), int(c)) for t, c, _ in prefill.tolist()]
    prefill_errors = _errors(expected, seconds)
    for what, errors in (("prefill", prefill_errors), ("decode", decode_errors)):
        if errors is not None and errors[0] > OFF_MAX:
            raise InvalidArgument(
                f"{what}: no model fits, the best one is off by {errors[0]:.0%} in the median, and "
                f"{OFF_MAX:.0%} is the limit; measure each sample alone, on an idle instance"
            )
    return Fit(model, prefill_errors, decode_errors)


def factors_of(
    terms: Sequence[Rows], seconds: Rows, units: Rows | None = None, rcond: float | None = None
) -> list[float]:
    """Fits `seconds` as a weighted sum of `terms`, and returns the non-negative weights.

    The fit minimises the squared relative errors. An error is relative to `seconds`, or to `units`
    if that argument is given. Set numpy's `rcond` cutoff if the terms may be nearly collinear.
    """
    units = seconds if units is None else units
    columns = np.stack(terms, axis=1) / units[:, None]
    used = [i for i in range(len(terms)) if columns[:, i].any()]
    while True:
        scale = np.abs(columns[:, used]).max(axis=0)
        found = np.linalg.lstsq(columns[:, used] / scale, seconds / units, rcond=rcond)[0]
        if len(used) == 1 or (found >= _TERM_SHARE_MIN).all():
            break
        used.pop(int(found.argmin()))
    factors = [0.0] * len(terms)
    for i, factor in zip(used, (found / scale).tolist(), strict=True):
        factors[i] = factor
    return factors


def _errors(expected: Sequence[float], seconds: Rows) -> tuple[float, float]:
    errors = np.abs(np.array(expected) / seconds - 1)
    return float(np.median(errors)), float(errors.max())
