"""`peer.membership.credits`: members are credited by name."""

from peer.membership.credits import Credit, count_credits
from peer.membership.work_counter import WorkCounter
from peer.run.access import AccessList


def test_a_member_who_is_invited_again_keeps_the_credit() -> None:
    access = AccessList(frozenset({"old"}), {"old": "Ada", "ben": "Ben", "new": "Ada"})
    counter = WorkCounter().add("old", 100).add("ben", 110).add("new", 20)
    assert count_credits(access, counter.work_of) == (Credit("new", "Ada", 120), Credit("ben", "Ben", 110))


def test_only_members_that_may_train_are_listed() -> None:
    invited = {"ada": "Ada", "eve": "Eve", "server": "auxiliary"}
    access = AccessList(frozenset({"eve"}), invited, auxiliaries={"server": "address"})
    counter = WorkCounter().add("eve", 5).add("uninvited", 7)
    assert count_credits(access, counter.work_of) == (Credit("ada", "Ada", 0),)
