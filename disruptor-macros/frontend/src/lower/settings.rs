//! Checks settings and options, as far as that is possible without rustc.

use disruptor_syntax::{Arg, Body, DEFAULT_RING_SIZE, EventSetting, Expr, Report, field_name};
/// Checks `input`, and checks the ring and batch sizes if they are literals. Also checks that an event type
/// is declared if any argument list names fields.
pub(super) fn check(body: &Body, report: &mut Report) {
    input(body, report);
    let ring = body.settings.ring.as_ref();
    let slots = ring.and_then(Expr::number);
    if let (Some(ring), Some(slots)) = (ring, slots)
        && !slots.is_power_of_two()
    {
        let near = slots.checked_next_power_of_two().unwrap_or(1 << 16);
        let lower = (near > 1).then(|| format!("{} or ", near / 2)).filter(|_| slots > 0).unwrap_or_default();
        report.error(
            ring.place(),
            format!("a ring can't have {slots} slots: its size must be a power of two"),
            format!("write {lower}{near}"),
        );
    }
    let mut event_missed = body.settings.event_has_error;
    for clause in body.stages.iter().filter(|clause| !clause.has_error) {
        if let Some(batch) = clause.options.batch.as_ref().filter(|_| !clause.is_polled())
            && let (Some(most), Some(slots)) =
                (batch.number(), slots.or(ring.is_none().then_some(DEFAULT_RING_SIZE)))
            && !(1..=slots).contains(&most)
        {
            let text = match most {
                0 => "`batch: 0` is less than one event".to_owned(),
                _ => format!("`batch: {most}` exceeds the ring size of {slots}"),
            };
            let ring = most.checked_next_power_of_two().filter(|_| most > 0);
            let larger =
                ring.map(|slots| format!(", or enlarge the ring: `ring: {slots};`")).unwrap_or_default();
            report.error(batch.place(), text, format!("choose 1 to {slots}{larger}"));
        }
        let field = clause.args().iter().find_map(|arg| match arg {
            Arg::Access { access, field: Some(_), place, .. } => Some((access.to_string(), *place)),
            _ => None,
        });
        let key = || {
            let first = clause.options.shard.as_ref()?.fields().first()?;
            Some((format!("&{}", first.name), first.field.span().into()))
        };
        let Some((access, place)) = field.or_else(key) else { continue };
        match &body.settings.event {
            Some(event) if event.may_have_fields() => {}
            Some(event) => {
                let text = format!("stage `{}` takes `{access}`, but the event is not a struct", clause.name);
                report.error(event.kind.place(), text, "make the event a struct: `event: YourType;`");
            }
            None if event_missed => {}
            None => {
                event_missed = true;
                let text =
                    format!("stage `{}` takes `{access}`, but the event type is not declared", clause.name);
                let help = "declare it: `event: YourType;` or `event: YourType = first_value();`";
                report.error(place, text, help);
            }
        }
    }
}

/// Checks that `input` lists each field once, and that the event can have fields.
fn input(body: &Body, report: &mut Report) {
    let Some(input) = &body.settings.input else { return };
    for (at, field) in input.iter().enumerate() {
        let name = field_name(field);
        if input[..at].iter().any(|other| field_name(other) == name) {
            report.error(field.span(), format!("`input` lists `{name}` twice"), "leave one of them out");
        }
    }
    let fields = body.settings.event.as_ref().is_none_or(EventSetting::may_have_fields);
    if let Some(first) = input.first().filter(|_| !fields) {
        let text = format!("`input` lists `{first}`, but the event is not a struct");
        report.error(first.span(), text, "make the event a struct, `event: YourType;`, or leave out `input`");
    }
}
