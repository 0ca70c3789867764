"""Reads the data at the top of a model's card, as `model_info` has it."""

import json
import re

import yaml

CARD = "README.md"
CARD_BYTES_MAX = 1 << 20
# As huggingface_hub's `repocard.py` finds it.
_DATA = re.compile(r"\s*---[\r\n]+(.*?)[\r\n]+---(?:[\r\n]|\Z)", re.DOTALL)


def card_facts(content: bytes) -> dict[str, object]:
    """The fields of a model that come from its card. Empty if that has no valid data."""
    if (found := _DATA.match(content.decode("utf-8-sig", errors="replace"))) is None:
        return {}
    try:
        # A few lines of aliases can stand for gigabytes.
        if any(isinstance(each, yaml.AliasEvent) for each in yaml.parse(found[1], yaml.SafeLoader)):
            return {}
        card = json.loads(json.dumps(yaml.safe_load(found[1]), default=str, allow_nan=False))
    except yaml.YAMLError, RecursionError, TypeError, ValueError:
        return {}
    if not isinstance(card, dict):
        return {}
    facts: dict[str, object] = {
        key: card[key] for key in ("pipeline_tag", "library_name") if isinstance(card.get(key), str)
    }
    tags = card["tags"] if isinstance(card.get("tags"), list) else []
    return facts | {
        "cardData": card,
        "tags": [*facts.values(), *(each for each in tags if isinstance(each, str))],
    }
