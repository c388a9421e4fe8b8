//! Whether the other members could take the sessions of a lost one.

use super::verdict::label;
use holdfast_messages::pb::holdfastpb::{MemberOverview, MemberReport};

/// With fewer members that serve, the loss of one ends the quorum anyway.
const MIN_MEMBERS: usize = 3;

/// The warning, if they could not. `None` also if a voter runs a release that does not report its capacity.
pub(super) fn warning(members: &[MemberOverview]) -> Option<String> {
    let mut sessions = 0;
    let mut capacities = Vec::new();
    for member in members.iter().filter(|it| it.is_voter && it.answers) {
        let report: &MemberReport = member.report.as_ref()?;
        sessions += report.sessions?;
        capacities.push((report.session_capacity?, member));
    }
    capacities.retain(|(capacity, _)| *capacity > 0);
    let (lost, largest) = capacities.iter().max_by_key(|(capacity, _)| *capacity)?;
    let left = capacities.iter().map(|(capacity, _)| capacity).sum::<u64>() - lost;
    (capacities.len() >= MIN_MEMBERS && sessions > left).then(|| {
        format!(
            "if {} fails, the other members have capacity for only {left} of the {sessions} sessions, and holders \
             can lose their locks: give the members more memory or file descriptors",
            label(largest)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warning for members that have 100 sessions each.
    fn judge(capacities: &[Option<u64>]) -> Option<String> {
        let members = capacities.iter().zip(1..).map(|(&session_capacity, id)| MemberOverview {
            name: format!("m{id}"),
            is_voter: true,
            answers: true,
            report: Some(MemberReport {
                sessions: Some(100),
                session_capacity,
                ..Default::default()
            }),
            ..Default::default()
        });
        warning(&Vec::from_iter(members))
    }

    #[test]
    fn all_sessions_must_fit_without_the_largest_member() {
        assert_eq!(judge(&[150, 900, 150].map(Some)), None);
        let warning = judge(&[150, 900, 149].map(Some)).unwrap();
        assert!(
            warning.starts_with("if m2 fails") && warning.contains("299 of the 300"),
            "{warning}"
        );
        assert_eq!(judge(&[Some(125); 5]), None);
        assert!(judge(&[Some(124); 5]).is_some());
    }

    #[test]
    fn there_is_no_warning_without_survivors_or_without_their_figures() {
        assert_eq!(judge(&[Some(100)]), None);
        assert_eq!(judge(&[100, 100, 0].map(Some)), None, "one is starting");
        assert_eq!(judge(&[Some(100), Some(100), Some(100), None]), None, "an earlier release");
    }
}
