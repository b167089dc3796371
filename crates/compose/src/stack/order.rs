//! Services after those that they depend on.

use super::StackService;
use crate::Problem;

/// Keeps the file's order otherwise.
pub fn by_dependency(members: Vec<StackService>) -> Result<Vec<StackService>, Problem> {
    let mut waiting = members;
    let mut ordered: Vec<StackService> = Vec::with_capacity(waiting.len());
    while !waiting.is_empty() {
        let is_ready = |member: &StackService| {
            member
                .after
                .iter()
                .all(|dependency| ordered.iter().any(|done| done.key == dependency.on))
        };
        let Some(next) = waiting.iter().position(is_ready) else {
            let circle: Vec<&str> = waiting.iter().map(|member| member.key.as_str()).collect();
            let problem =
                format!("services depend on each other in a circle: {}", circle.join(", "));
            return Err(Problem { place: waiting[0].place.clone(), problem });
        };
        ordered.push(waiting.remove(next));
    }
    Ok(ordered)
}
