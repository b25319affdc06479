"""Notices the readings that a wrong setting has cost, when that setting is corrected.

Other kinds of messages may share a topic, so a message that a stream cannot use is no loss by itself. It is one if the
stream has worked before, and could use nothing from one change of its settings to the next.
"""

from dataclasses import dataclass

from agent.features.streams.logic.losses import Losses


@dataclass(slots=True)
class SettingsCheck:
    """Belongs to one stream and source, and is stored as JSON. All times are Unix times."""

    mapping: int = 0
    topics: int = 0
    """Checksums of the source's present settings."""
    has_worked: bool = False
    changed_at: float = 0.0
    """The first change since the last usable reading; 0 if there was none."""
    unusable: int = 0
    """Messages and rows since the last change."""

    def note_input(self, *, is_usable: bool) -> None:
        """Note a new message or row."""
        if is_usable:
            self.has_worked = True
            self.changed_at = 0.0
            self.unusable = 0
        elif self.changed_at:
            self.unusable += 1

    def follow(self, mapping: int, topics: int, now: float, losses: Losses) -> None:
        """Take the checksums of the settings with which the source is read from now on."""
        if (mapping, topics) != (self.mapping, self.topics):
            self.note_change(now, losses, has_other_topics=topics != self.topics)
        self.mapping = mapping
        self.topics = topics

    def note_change(self, now: float, losses: Losses, *, has_other_topics: bool = False) -> None:
        """Note new settings. A wrong topic has brought no messages that could be counted."""
        if self.changed_at and (self.unusable or has_other_topics):
            losses.note("settings", self.changed_at, now, now, inputs=self.unusable)
        if self.has_worked:
            self.changed_at = self.changed_at or now
        self.unusable = 0
