use proptest::prelude::*;

use super::*;

const NEW_TASK: TaskFacts = TaskFacts {
    has_image: false,
    attached: false,
    container: ContainerPhase::Absent,
    finalized: false,
    removed_from_balancers: true,
    drained: true,
    terminating_locally: false,
    stop_phase: StopPhase::NotSignaled,
};

/// Applies an action instantly, as a node without faults would.
fn perform(action: TaskAction, facts: &mut TaskFacts) {
    match action {
        TaskAction::Wait | TaskAction::Forget => {}
        TaskAction::EnsureImage => facts.has_image = true,
        TaskAction::Attach => facts.attached = true,
        TaskAction::Create => facts.container = ContainerPhase::Created,
        TaskAction::Start => facts.container = ContainerPhase::Running,
        TaskAction::AwaitWithdrawal => facts.removed_from_balancers = true,
        TaskAction::Drain => facts.drained = true,
        TaskAction::Stop => facts.stop_phase = StopPhase::Signaled,
        TaskAction::Kill => {
            facts.stop_phase = StopPhase::Killed;
            facts.container = ContainerPhase::Exited;
        }
        TaskAction::Finalize => facts.finalized = true,
        TaskAction::Remove => facts.container = ContainerPhase::Absent,
        TaskAction::Detach => facts.attached = false,
    }
}

fn run_until_idle(goal: TaskGoal, facts: &mut TaskFacts) -> Vec<TaskAction> {
    let mut actions = Vec::new();
    loop {
        let action = next_action(goal, facts);
        if matches!(action, TaskAction::Wait | TaskAction::Forget) {
            actions.push(action);
            return actions;
        }
        assert!(actions.len() < 20, "the state machine does not converge: {actions:?}");
        actions.push(action);
        perform(action, facts);
    }
}

#[test]
fn task_is_prepared_before_it_starts() {
    use TaskAction::*;
    let mut facts = NEW_TASK;
    assert_eq!(run_until_idle(TaskGoal::Ready, &mut facts), [EnsureImage, Attach, Create, Wait]);
    assert_eq!(run_until_idle(TaskGoal::Running, &mut facts), [Start, Wait]);
}

#[test]
fn task_is_withdrawn_and_drained_before_stop_signal() {
    use TaskAction::*;
    let mut facts = NEW_TASK;
    run_until_idle(TaskGoal::Running, &mut facts);
    facts.removed_from_balancers = false;
    facts.drained = false;
    assert_eq!(run_until_idle(TaskGoal::Stopped, &mut facts), [AwaitWithdrawal, Drain, Stop, Wait]);
    facts.stop_phase = StopPhase::GraceExpired;
    assert_eq!(run_until_idle(TaskGoal::Stopped, &mut facts), [Kill, Finalize, Detach, Wait]);
    assert_eq!(run_until_idle(TaskGoal::Removed, &mut facts), [Remove, Forget]);
}

#[test]
fn local_termination_overrides_goal_and_skips_draining() {
    use TaskAction::*;
    let mut facts = NEW_TASK;
    run_until_idle(TaskGoal::Running, &mut facts);
    facts = TaskFacts {
        terminating_locally: true,
        removed_from_balancers: false,
        drained: false,
        ..facts
    };
    assert_eq!(run_until_idle(TaskGoal::Running, &mut facts), [Stop, Wait]);
    facts.stop_phase = StopPhase::GraceExpired;
    assert_eq!(run_until_idle(TaskGoal::Running, &mut facts), [Kill, Finalize, Detach, Wait]);
}

#[test]
fn exited_container_is_finalized_and_never_restarted() {
    for goal in [TaskGoal::Ready, TaskGoal::Running, TaskGoal::Stopped, TaskGoal::Removed] {
        let mut facts =
            TaskFacts { container: ContainerPhase::Exited, has_image: true, ..NEW_TASK };
        let actions = run_until_idle(goal, &mut facts);
        assert_eq!(actions[0], TaskAction::Finalize, "{goal:?}");
        assert!(
            !actions.contains(&TaskAction::Start) && !actions.contains(&TaskAction::Create),
            "{goal:?}"
        );
    }
}

#[test]
fn unstarted_container_is_removed_without_a_signal() {
    use TaskAction::*;
    let mut facts = NEW_TASK;
    run_until_idle(TaskGoal::Ready, &mut facts);
    assert_eq!(run_until_idle(TaskGoal::Stopped, &mut facts), [Remove, Finalize, Detach, Wait]);
}

fn goals() -> impl Strategy<Value = TaskGoal> {
    prop_oneof![
        Just(TaskGoal::Ready),
        Just(TaskGoal::Running),
        Just(TaskGoal::Stopped),
        Just(TaskGoal::Removed)
    ]
}

fn facts() -> impl Strategy<Value = TaskFacts> {
    let container = prop_oneof![
        Just(ContainerPhase::Absent),
        Just(ContainerPhase::Created),
        Just(ContainerPhase::Running),
        Just(ContainerPhase::Exited)
    ];
    let stop_phase = prop_oneof![
        Just(StopPhase::NotSignaled),
        Just(StopPhase::Signaled),
        Just(StopPhase::GraceExpired),
        Just(StopPhase::Killed)
    ];
    let flags = (any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>());
    (flags, container, any::<bool>(), stop_phase).prop_map(
        |(
            (has_image, attached, finalized, removed_from_balancers, drained),
            container,
            terminating_locally,
            stop_phase,
        )| TaskFacts {
            has_image,
            attached,
            container,
            finalized,
            removed_from_balancers,
            drained,
            terminating_locally,
            stop_phase,
        },
    )
}

proptest! {
    /// From any state, the actions converge on an idle action, which further calls keep returning.
    #[test]
    fn actions_converge_from_any_state(goal in goals(), start in facts()) {
        let mut facts = start;
        let idle_action = *run_until_idle(goal, &mut facts).last().unwrap();
        prop_assert_eq!(next_action(goal, &facts), idle_action);
    }

    /// Across any forward sequence of goals, a container is created and started at most once.
    #[test]
    fn task_runs_at_most_once(mut goal_sequence in prop::collection::vec(goals(), 1..6)) {
        goal_sequence.sort();
        let mut facts = NEW_TASK;
        let mut actions = Vec::new();
        for goal in goal_sequence {
            actions.extend(run_until_idle(goal, &mut facts));
            if facts.stop_phase == StopPhase::Signaled && facts.container == ContainerPhase::Running {
                facts.container = ContainerPhase::Exited;
            }
        }
        prop_assert!(actions.iter().filter(|a| **a == TaskAction::Create).count() <= 1);
        prop_assert!(actions.iter().filter(|a| **a == TaskAction::Start).count() <= 1);
        prop_assert!(actions.iter().filter(|a| **a == TaskAction::Finalize).count() <= 1);
    }

    /// A removed task leaves no container and no network behind.
    #[test]
    fn removed_task_leaves_no_resources(start in facts()) {
        let mut facts = start;
        run_until_idle(TaskGoal::Removed, &mut facts);
        if facts.container == ContainerPhase::Running {
            facts.container = ContainerPhase::Exited;
            run_until_idle(TaskGoal::Removed, &mut facts);
        }
        prop_assert_eq!(next_action(TaskGoal::Removed, &facts), TaskAction::Forget);
        prop_assert_eq!(facts.container, ContainerPhase::Absent);
        prop_assert!(!facts.attached);
    }

    /// A container gets no stop signal while load balancers may still route to it.
    #[test]
    fn no_signal_before_withdrawal(goal in goals(), facts in facts()) {
        if next_action(goal, &facts) == TaskAction::Stop {
            prop_assert!(facts.terminating_locally || (facts.removed_from_balancers && facts.drained));
        }
        if next_action(goal, &facts) == TaskAction::Drain {
            prop_assert!(facts.removed_from_balancers);
        }
    }
}
