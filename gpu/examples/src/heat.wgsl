// One explicit step of the heat equation. The first and the last row of a grid are halo rows.

@group(0) @binding(0) var<uniform> size: vec2u;
@group(0) @binding(1) var<storage, read> old: array<f32>;
@group(0) @binding(2) var<storage, read_write> next: array<f32>;

@compute @workgroup_size(16, 16)
fn diffuse(@builtin(global_invocation_id) id: vec3u) {
    if any(id.xy >= size) {
        return;
    }
    let row = (id.y + 1) * size.x;
    let cell = row + id.x;
    let horizontal = old[row + (id.x + size.x - 1) % size.x] + old[row + (id.x + 1) % size.x];
    let vertical = old[cell - size.x] + old[cell + size.x];
    next[cell] = 0.5 * old[cell] + 0.125 * (horizontal + vertical);
}
