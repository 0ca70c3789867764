"""Finds what a mistyped word may mean."""

from collections.abc import Iterable


def close_words(word: str, known: Iterable[str]) -> list[str]:
    """The known words of which `word` may be a mistyped form, the nearest first. `llama` may mean `acme/llama`."""
    from difflib import get_close_matches

    spellings: dict[str, list[str]] = {}
    for each in sorted(set(known) - {word}):
        # The dashes would make all flags alike.
        for spelling in {each.lstrip("-").lower(), each.lstrip("-").rpartition("/")[2].lower()}:
            spellings.setdefault(spelling, []).append(each)
    near = get_close_matches(word.lstrip("-").lower(), spellings, n=2, cutoff=0.74)
    return list(dict.fromkeys(each for spelling in near for each in spellings[spelling]))[:2]
