//! Chains of filters and maps. The filter language itself is tested in `disruptor-filter`.

use super::*;

#[test]
fn readers_see_what_each_stage_saw() {
    within("readers see what each stage saw", || {
        // NaN becomes null between two stages. If a reader kept the NaN, it would drop the event at `check`.
        let text = "name: orders\nflow: < hide -> check -> label -> save >\nstages:\n  \
                    hide: {map: 'del(.row[1], .row[2], .user.card) | .meta.rate = nan'}\n  \
                    check: {filter: '.meta.rate == null'}\n  \
                    label: {map: '.meta = [$sequence, $key, $time > 0]'}\n  save: {file: {}}\n";
        let (scratch, pipeline) = create_fresh(text);
        process(&pipeline, [r#"{"row": [0, 1, 2, 3]}"#, r#"{"row": []}"#]);
        let expected = [r#"{"row":[0,3],"meta":[0,null,true]}"#, r#"{"row":[],"meta":[1,null,true]}"#];
        let mut reader = pipeline.reader(Some("label"), Start::First).expect("a stage");
        let saved = lines(&scratch.join("files/save"));
        assert_eq!(saved.len(), expected.len());
        for (line, expected) in saved.iter().zip(expected) {
            assert!(line.contains(expected), "{line}");
            assert_eq!(
                reader.try_next().expect("readable").expect("an event").payload(),
                expected.as_bytes()
            );
        }
    });
}

#[test]
fn the_position_moves_during_a_run_of_dead_letters() {
    within("the position moves during a run of dead letters", || {
        let filter = "def big: reduce range(60) as $_ (1; [., .]); if . < 3 then error else big == big end";
        let text = format!("name: orders\nstages: {{check: {{filter: '{filter}'}}}}");
        let (_scratch, pipeline) = create_fresh(&text);
        pipeline.stop(LONG);
        publish(&pipeline, 0..4);
        pipeline.start();
        testkit::until("the stage is past the failures", || first_stage(&pipeline).position >= 3);
        stop(&pipeline);
        assert_eq!(first_stage(&pipeline).position, 3, "the last event was interrupted");
    });
}

#[test]
fn a_string_that_is_compared_with_a_number_makes_a_dead_letter() {
    for (filter, passed, failed) in [
        (". > 1000", &["2000"][..], 2),
        ("try (1000 <= .) catch true", &["2000"], 2),
        ("IN(3, 4)", &["3"], 1),
        ("tostring == \"3\"", &["\"3\"", "3"], 0),
    ] {
        within("a string is compared with a number", move || {
            let text = format!("name: orders\nstages: {{check: {{filter: '{filter}'}}}}");
            let (_scratch, pipeline) = create_fresh(&text);
            process(&pipeline, ["\"tbd\"", "\"3\"", "3", "2000"]);
            assert_eq!(payloads(&pipeline, Some("check")), passed, "{filter}");
            assert_eq!(first_stage(&pipeline).failed, failed, "{filter}");
        });
    }
}
