//! Tests how `plurix run raytrace` reports missing and malformed scene files.
use crate::common::{assert_fails, output, write_file};

const VIEW: &str = "v\nfrom 0 0 9\nat 0 0 0\nup 0 1 0\nangle 40\nhither 1\nresolution 8 6\n";

/// Asserts that rendering a scene file with this name and content fails, with an error that
/// contains the path, the line number if given, and `message`.
#[track_caller]
fn assert_rejected(name: &str, text: &str, line: Option<u32>, message: &str) {
    let dir = tempfile::tempdir().unwrap();
    let scene = write_file(dir.path(), name, text.as_bytes());
    let at = line.map_or(String::new(), |line| format!(":{line}: "));
    let location = format!("{}{at}", scene.display());
    let picture = dir.path().join("picture.png");
    let (scene, out) = (scene.display(), picture.display());
    let refused = output(&format!("run raytrace --scene {scene} --out {out}"));
    assert_fails(&refused, 1, &[&location, message]);
    assert!(!picture.exists());
}

#[test]
fn malformed_nff_file_is_reported_with_line_number() {
    assert_rejected("a.nff", "v\nfrom 0 0 9\nat 0 0 zero\n", Some(3), "'zero'");
    assert_rejected(
        "a.nff",
        &format!("{VIEW}s 0 0\n"),
        Some(8),
        "end of the file",
    );
    assert_rejected(
        "a.nff",
        &format!("{VIEW}p 99999999\n0 0 0\n"),
        Some(8),
        "polygon",
    );
    assert_rejected("a.nff", &VIEW.replace("8 6", "0 6"), Some(1), "0x6");
    assert_rejected("a.nff", "\u{1}\u{2}ELF\0\0", Some(1), "one of v, b");
    assert_rejected("a.nff", "", Some(1), "viewpoint");
}

#[test]
fn malformed_obj_file_is_reported_with_line_number() {
    let vertices = "# a comment\nv 0 0 0\nv 1 0 0\nv 0 1 0\n";
    for (faces, line, message) in [
        ("\nf 1 2 9\n", 6, "out of bounds"),
        ("f 1 2 -4\n", 5, "out of bounds"),
        ("f 1 2 three\n", 5, "face"),
        ("f 1 2 0\n", 5, "out of bounds"),
        ("f 1//7 2//7 3//7\n", 5, "out of bounds"),
        ("v 1 x 0\nf 1 2 3\n", 5, "position"),
        ("v 1 0\nf 1 2 2\n", 5, "position"),
    ] {
        assert_rejected("a.obj", &format!("{vertices}{faces}"), Some(line), message);
    }
    assert_rejected("a.obj", "v 1 2 3\n", None, "no faces");
}

#[test]
fn missing_or_unsupported_scene_is_reported() {
    for name in ["/nonexistent/a.nff", "/nonexistent/a.obj"] {
        let missing = output(&format!("run raytrace --out picture.png --scene {name}"));
        assert_fails(&missing, 1, &[name, "No such file"]);
    }
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().join("a.obj");
    std::fs::create_dir(&directory).unwrap();
    let directory = directory.display().to_string();
    let refused = output(&format!(
        "run raytrace --out picture.png --scene {directory}"
    ));
    assert_fails(&refused, 1, &[&directory, "directory"]);
    assert_rejected("a.txt", "", None, ".nff or .obj");
}

#[test]
fn unwritable_output_is_rejected_before_rendering() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().join("missing/picture.png");
    let heap = dir.path().join("heap");
    let (out, line) = (out.display(), heap.display());
    let refused = output(&format!("run raytrace --size 1 --dir {line} --out {out}"));
    assert_fails(&refused, 1, &["missing/picture.png", "No such file"]);
    assert!(!heap.exists(), "the run was started");
}
