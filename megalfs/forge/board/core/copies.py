"""Re-signs notes that were written before their repository had an address (a place) on Nostr.

Nostr clients find issues and patches by the `a` tag, which names the owner's announcement. A note that was signed
before the announcement lacks that tag and cannot be changed. So its author's node signs a copy with these tags:

    ["a", place]  ["copy", id of the original]  ["repo", "copy"]

Relays get the copy instead of the original. Nodes keep both and show one. A reply to either applies to both. Older
versions of megalfs skip a copy, because its `repo` tag seems to name another repository.
"""

from collections.abc import Iterable, Iterator, Sequence

from megalfs.forge.board.core.notes import ANNOUNCEMENT, BROADCAST, COPY, Note, NoteAuthor, Tag

_IDS = frozenset({"e", "E"})  # tags that name other notes


def originals(notes: Iterable[Note]) -> dict[str, str]:
    """Maps the id of each copy to the id of its original. Both must have the same author."""
    notes = list(notes)
    authors = {note.id: note.pubkey for note in notes}
    return {note.id: of for note in notes if (of := note.first(COPY)) and authors.get(of) == note.pubkey}


def missing_copies(author: NoteAuthor, notes: Sequence[Note], place: str) -> Iterator[Note]:
    """Signs the missing copies of one author's notes, the oldest first.

    A reply to another author's note waits until that note has the `a` tag or a copy, so that the reply's copy can refer
    to it.

    Args:
        place: the repository's address in `a` tags.
    """
    here = {note.id: note for note in notes}
    copies = {first: copy for copy, first in originals(notes).items()}
    for note in sorted(notes, key=lambda note: (note.created_at, note.root != "", note.id)):
        is_own = note.pubkey == author.pubkey and note.kind not in {ANNOUNCEMENT, BROADCAST}
        if not is_own or note.first(COPY) or note.id in copies:
            continue
        about = here.get(note.root)
        has_place = place in note.all("a")
        is_found = about is None or about.id in copies or place in about.all("a")
        if is_found and (not has_place or note.root in copies):
            copy = author.write(
                kind=note.kind, tags=_tags(note, place, copies), content=note.content, now=note.created_at
            )
            copies[note.id] = copy.id
            yield copy


def _tags(note: Note, place: str, copies: dict[str, str]) -> list[Tag]:
    kept: list[Tag] = [tag for tag in note.tags if tag[0] not in {"a", "did", "prev", "repo"}]
    named = [
        (tag[0], copies.get(tag[1], tag[1]), *tag[2:]) if tag[0] in _IDS and tag[1:] else tag for tag in kept
    ]
    return [*named, ("a", place), (COPY, note.id), ("repo", COPY)]
