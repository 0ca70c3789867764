"""Notes from before their repository had a place on Nostr, written once more with it.

Programs for Nostr find issues and patches by the `a` tag, which names the owner's announcement. A note that was signed
before there was one lacks that tag, and cannot get it. So its author's node signs a copy that has it:

    ["a", place]  ["copy", id of the first note]  ["repo", "copy"]

Relays get the copy instead of the first note. Nodes keep both, and show one: what is said about either is about both.
Versions that know no copies take the `repo` tag for that of another repository, and pass over them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from megalfs.core.repos.notes import ANNOUNCEMENT, BROADCAST, COPY, Note, NoteAuthor, Tag

_IDS = frozenset({"e", "E"})  # tags that name other notes


def originals(notes: Iterable[Note]) -> dict[str, str]:
    """The first note of each copy, both by id. A copy counts only where its author wrote both."""
    notes = list(notes)
    authors = {note.id: note.pubkey for note in notes}
    return {note.id: of for note in notes if (of := note.first(COPY)) and authors.get(of) == note.pubkey}


def missing_copies(author: NoteAuthor, notes: Sequence[Note], place: str) -> Iterator[Note]:
    """Signs the copies that the notes of one author lack, the oldest first.

    What he said about the note of somebody else waits until that has its place, so that the copy can name it.

    Args:
        place: as `a` tags name the repository.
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
