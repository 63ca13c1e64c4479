//! Formats durations for messages.

use std::time::Duration;

/// Formats a duration in one or two units, such as `1m05s`.
pub(crate) fn brief(duration: Duration) -> String {
    const DAY: u64 = 86_400;
    let seconds = duration.as_secs();
    let days = seconds / DAY;
    let hours = seconds % DAY / 3600;
    let minutes = seconds % 3600 / 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{:02}s", seconds % 60),
        (0, ..) => format!("{hours}h{minutes:02}m"),
        _ => format!("{days}d{hours:02}h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_in_two_units() {
        for (seconds, short) in [(5, "5s"), (65, "1m05s"), (3_660, "1h01m"), (90_000, "1d01h")] {
            assert_eq!(brief(Duration::from_secs(seconds)), short);
        }
    }
}
