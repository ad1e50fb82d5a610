"""Builds the scheduler's input for each request from the current state of the real engines.

The planner selects the prefill and decode candidates, and owns each model's learned cost model. It
runs on the event loop.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

from kvstore.conductor.admission import Objectives, why_unattainable
from kvstore.conductor.conductor import Outlook
from kvstore.conductor.context import ParsedPrompt, RequestContext
from kvstore.conductor.fleet import Engine, Fleet
from kvstore.conductor.learn import Learner
from kvstore.conductor.options import ServeOptions

# If a decode engine cannot load a prefill engine's KV, the two are not paired again for this long.
HANDOVER_COOLDOWN_S: Final = 10.0


class Planner:
    """Tells the scheduler which engines could serve a request, and how busy they are.

    `learners` holds the learned cost model of each base model.
    """

    def __init__(self, options: ServeOptions, objectives: Objectives, fleet: Fleet) -> None:
        self._options, self._objectives, self._fleet = options, objectives, fleet
        self.learners = defaultdict[str, Learner](lambda: Learner(options.cost))

    def outlook(self, context: RequestContext, now: float) -> Outlook | None:
        """Returns the candidate engines and their state, or None if no engine is left to try."""
        prompt, size = context.prompt, self._options.block_tokens
        prefill, decode = self._pools(context, now)
        if not prefill:
            return None
        learner, engines = self.learners[prompt.base_model], [*prefill, *decode]
        cost, usual_s = learner.cost(), learner.usual_prefill_s
        held = {
            each.number: prompt.held.beside[each.identity] // size
            for each in engines
            if each.identity in prompt.held.beside
        }
        # This is a retry after a finished prefill, so treat the whole prompt as cached everywhere.
        if context.transfer_params is not None:
            held = {each.number: len(prompt.tokens) // size for each in engines}
        # Predictions can be wrong, so an idle cluster accepts any prompt that might meet the SLO.
        loaded = any(each.queue.flights or each.queue.others_running for each in engines)
        may_refuse = not context.attempts and (loaded or bool(self.why_never(prompt)))
        return Outlook(
            prefill=[each.number for each in prefill],
            decode=[each.number for each in decode],
            queues_s={each.number: each.queue.wait_s(now, cost, usual_s) for each in engines},
            cost=cost,
            others={each.number: each.queue.others_running for each in engines},
            held=held,
            stored=prompt.held.anywhere // size,
            handover_s=learner.handover_s(len(prompt.tokens)) if decode else 0.0,
            decode_s=learner.decode_s(),
            enforce_ttft=may_refuse and learner.knows_ttft,
            enforce_tbt=may_refuse and learner.knows_tbt,
            compared=self._options.explain is not None,
        )

    def _pools(self, context: RequestContext, now: float) -> tuple[list[Engine], list[Engine]]:
        """Returns the prefill candidates and the decode candidates for a request.

        If the second list is empty, an engine from the first list runs both prefill and decode.
        """
        left = self._fleet.untried(context.engines, context.failures.errors)
        retried = context.attempts > 0 and bool(context.failures.reached)
        decode = self._fleet.choose(left, avoid="prefill", retried=retried)
        prefill = self._fleet.choose([e for e in left if e.role == "prefill"], retried=retried)
        if (
            not context.prompt.splittable
            or context.prefill_engine is not None
            or not (prefill and self._fleet.computes(prefill[0]))
            or any(each.role == "prefill" for each in decode)
        ):
            return decode, []

        def feeders_of(engine: Engine) -> list[Engine]:
            pair = context.request.path, engine.readable
            since_s = now - HANDOVER_COOLDOWN_S
            return [e for e in prefill if e.failed_handover_s.get(pair, -math.inf) <= since_s]

        if all(feeders_of(each) == prefill for each in decode):
            return prefill, decode
        # Avoid engine pairs whose KV transfer recently failed. Each failure wastes a prefill.
        alike = [each for each in decode if each.readable == decode[0].readable]
        return (feeders, alike) if (feeders := feeders_of(alike[0])) else (alike, [])

    def why_never(self, prompt: ParsedPrompt, cached: int = 0) -> str:
        """Checks whether a prompt would miss a latency SLO even on an idle engine.

        Returns the reason if so, and "" otherwise.
        """
        # Leave out the media tokens, because their number is only a guess.
        tokens = len(prompt.tokens) - prompt.media_tokens
        return self.why_never_for(prompt.base_model, tokens, min(cached, tokens))

    def why_never_for(self, model: str, tokens: int, cached: int = 0) -> str:
        """Checks whether a prompt of this length would miss a latency SLO even on an idle engine.

        Returns the reason if so, and "" otherwise.
        """
        given = self._options.cost
        if given is None or self._options.admission == "none":
            return ""
        # Both the configured and the learned cost model must predict an SLO violation.
        # A wrong rejection here is costly, because the client is told not to retry.
        return why_unattainable(self._objectives, given, tokens, cached) and why_unattainable(
            self._objectives, self.learners[model].cost(), tokens, cached
        )
