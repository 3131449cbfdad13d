// Fills the target with the average of all layers of a texture.

@group(0) @binding(0) var layers: texture_2d_array<u32>;

@vertex
fn cover(@builtin(vertex_index) i: u32) -> @builtin(position) vec4f {
    return vec4f(4.0 * vec2f(vec2(i & 1, i >> 1)) - 1.0, 0.0, 1.0);
}

@fragment
fn blend(@builtin(position) position: vec4f) -> @location(0) vec4u {
    var sum = vec4u();
    for (var layer = 0u; layer < textureNumLayers(layers); layer++) {
        sum += textureLoad(layers, 4 * vec2u(position.xy), layer, 0);
    }
    return sum / textureNumLayers(layers);
}
