"""peer run forecast: choose the model for a swarm, and estimate what the run is worth."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from peer.errors import ConfigError
from peer.lm.daemon.config import MODEL, Config
from peer.lm.machines import DAY_S, MachineGroup, online_share, parse_group
from peer.system.progress import loading_torch
from peer.system.units import align, counted, duration, quantity

from .help import Command, examples, model_option, option, settings

if TYPE_CHECKING:
    from peer.lm.model_choice import Choice, Option
    from peer.lm.planning import Plan

HOME_SWARM = (
    "1xrtx4090@10Mbit",
    "2xrtx4090@40Mbit",
    "2xrtx3090@10Mbit",
    "3xrtx3090@30Mbit",
    "4xrtx4070@30Mbit",
    "2xrtx3060@10Mbit",
    "6xrtx3060@30Mbit",
)
"""Twenty mixed GPUs on home connections."""


Rows = list[tuple[str, str]]


@click.command(
    name="forecast",
    cls=Command,
    short_help="Choose a model for your machines, and estimate what the run is worth.",
    epilog=examples(
        "peer run forecast --duration 7d 2xrtx4090@40Mbit 6xrtx3060@10Mbit:8h",
        "peer run forecast --duration 7d --shifts 30xrtx4070@20Mbit:4h",
        "peer run forecast --model gpt-125m --tokens 30B",
        "peer run forecast --run our-run.toml 2xrtx4090@40Mbit 45k@20Mbit",
    ),
)
@click.argument("machines", nargs=-1, metavar="[MACHINES]...")
@model_option("the best preset")
@settings("run", "tokens", "duration")
@option(
    "--shifts", is_flag=True, help="The machines take turns around the clock, instead of training at the same hours."
)
def command(machines: tuple[str, ...], shifts: bool, **flags: Any) -> None:
    """Compare the presets for your machines, recommend one, and estimate how many machines the swarm is worth.

    Describe each group of MACHINES as [COUNTx]GPU@UPLOAD[:HOURSh]. GPU is a name such as rtx3090, whose speed is only
    guessed, or the tokens per second that `peer benchmark` has measured for --model (or else for gpt-125m). UPLOAD is
    the connection's upload bandwidth, 80% of which is used. HOURS is the time per day for which they train. The
    default is twenty mixed GPUs on home connections, for one day. The forecast does not cover fine-tuning.
    """
    config = Config.load(flags)
    # Report a mistake before torch is loaded.
    groups = [parse_group(each).within(config.duration or DAY_S) for each in machines or HOME_SWARM]
    with loading_torch():
        from peer.lm.daemon.run_choice import choose_run
        from peer.lm.model_choice import PRESETS, Preset, choose_model
        from peer.lm.planning import plan_run

    rows = [("machines", " ".join(machines) or f"an example, since none were given: {' '.join(HOME_SWARM)}")]
    if flags["model"] or flags["run"] or flags["tokens"]:
        run = choose_run(config)
        members = list(filter(Preset.load(run.model).fits, groups)) if run.model in PRESETS else groups
        if not members:
            raise ConfigError(f"{run.model} fits on none of these GPUs; give only --duration to see which presets do")
        online = online_share(members, shifts)
        if config.tokens or config.duration:
            run = run.with_length(config.tokens, None, config.duration and online * config.duration)
        plan = plan_run(run, members, shifts)
        rows += _describe_plan(run.model, plan, groups)
        if run.model in PRESETS:
            groups = [each.measured_with(Preset.load(run.model).size.parameters) for each in groups]
            rows += _describe_choice(choose_model(groups, plan.seconds / online, shifts), groups)
    else:
        groups = [each.measured_with(Preset.load(MODEL).size.parameters) for each in groups]
        choice = choose_model(groups, config.duration or DAY_S, shifts)
        run = choice.best.preset.run.with_length(None, None, choice.best.online_s)
        rows += _describe_choice(choice, groups)
        rows += _describe_plan(run.model, plan_run(run, list(filter(choice.best.preset.fits, groups)), shifts), groups)
    for label, text in rows:
        click.echo(f"{label:<9} {text}")


def _describe_plan(model: str, plan: Plan, groups: Sequence[MachineGroup]) -> Rows:
    limit = "its token budget" if plan.is_token_limited else "its last round"
    unfit = sum(each.count for each in groups) - plan.peers
    return [
        *([("left out", f"{counted(unfit, 'machine')} with too little GPU memory for {model}")] if unfit else []),
        ("speed", f"{counted(plan.peers, 'peer')} with {plan.max_speedup:.1f} times the speed of the fastest"),
        ("length", f"{duration(plan.seconds)} for {quantity(plan.tokens)} tokens of {model}, until {limit}"),
        ("sweeps", f"each peer can exchange the whole model {_span(plan.sweeps, ',.0f')} times"),
        ("forecast", f"with {model}, {plan.forecast}"),
        *(("", each) for each in plan.advice),
    ]


def _describe_choice(choice: Choice, groups: Sequence[MachineGroup]) -> Rows:
    from peer.lm.model_choice import MIN_WORTH
    from peer.lm.scaling_laws import LAWS

    best = choice.best
    alone_model = choice.alone.preset.run.model
    heading = ("", "peers", "tokens per parameter", "sweeps", "loss", "worth")
    lines = align([heading, *map(_cells, choice.options)])
    is_part_time = any(each.online < 1 for each in groups)
    own = "hours and best preset" if is_part_time else "best preset"
    lines.append(f"worth: in units of the best machine with its own {own} (for this duration, {alone_model})")
    lines.append(f"ranges: by {' and by '.join(law.name for law in LAWS)}")
    if any(each.is_extrapolated for each in choice.options):
        lines.append("* extrapolated beyond the runs to which the laws were fitted")
    rows = [("" if at else "presets", line) for at, line in enumerate(lines)]
    if choice.is_one_machine_better:
        peers = sum(each.count for each in groups)
        reason = "" if peers == 1 else f"the swarm may be worth less than {MIN_WORTH:g} machines, so "
        rows.append(("choice", f"{reason}train on the best machine alone: {_command(choice.alone)}"))
    else:
        rows.append(("choice", f"the lowest loss is expected from: {_command(best)}"))
    if is_part_time:
        rows.append(("", "there, --duration counts only the time in which somebody trains"))
    if published := choice.better_published:
        rows.append(("", f"{published} is probably better, since it was trained for far longer;"))
        rows.append(("", f"to fine-tune it: peer join --init hf:{published}-Instruct --data FILE --lora 16"))
    return rows


def _cells(option: Option) -> tuple[str, ...]:
    return (
        option.preset.run.model,
        str(option.peers),
        f"{option.tokens / option.preset.size.parameters:,.0f}" + "*" * option.is_extrapolated,
        _span(option.sweeps, ",.0f"),
        _span(option.losses, ".2f"),
        _span(option.worth, ".1f"),
    )


def _command(option: Option) -> str:
    hours = option.online_s / 3600
    length = f"{hours:.0f}h" if hours >= 10 else f"{max(1, round(60 * hours))}min"
    return f"peer join --model {option.preset.run.model} --duration {length}"


def _span(values: Sequence[float], form: str) -> str:
    return " to ".join(dict.fromkeys(format(each, form) for each in (min(values), max(values))))
