//! Metrics for the host's clock and its synchronization by an NTP daemon such as chrony.

use cluster_daemon::metrics::Exposition;

use super::metrics as m;

pub fn write(text: &mut Exposition) {
    text.add(m::TIME, &[], cluster_daemon::since_epoch().as_secs_f64());
    #[expect(unsafe_code, reason = "neither nix nor rustix has adjtimex")]
    // SAFETY: `timex` contains only integers, so all-zero is a valid value. With `modes` 0, the call only fills it in.
    let (state, clock) = unsafe {
        let mut clock: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut clock), clock)
    };
    if state < 0 {
        return;
    }
    let units_per_second = if clock.status & libc::STA_NANO == 0 { 1e6 } else { 1e9 };
    for (metric, value) in [
        (m::CLOCK_SYNCED, (state != libc::TIME_ERROR).into()),
        (m::CLOCK_OFFSET, clock.offset as f64 / units_per_second),
        (m::CLOCK_ERROR, clock.esterror as f64 / 1e6),
        (m::CLOCK_ERROR_MAX, clock.maxerror as f64 / 1e6),
        // `freq` is in parts per million, with a 16-bit fractional part.
        (m::CLOCK_RATIO, 1.0 + clock.freq as f64 / 65_536e6),
        (m::CLOCK_CONSTANT, clock.constant as f64),
        (m::CLOCK_TICK, clock.tick as f64 / 1e6),
        (m::CLOCK_TAI, clock.tai.into()),
    ] {
        text.add(metric, &[], value);
    }
}
