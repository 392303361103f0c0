// Sums of products of every two columns, for a matrix of correlations: 32 columns by 32 at once.
//
//   table      f64, column after column, each `constants[0]` rows long, padded with zeros to multiples of 32 both ways
//   a part     one pair of tiles over one slice of rows; `multiply` writes its 1,024 sums, `gather` adds slices up
//   constants  rows of a column, tiles, slices, rows of a slice
//
// A block walks 32 rows at a time: its first half takes the even ones, the other half the odd ones, and each thread
// multiplies four columns by two, so that a number read from shared memory is used several times.
#define KV_TILE 32u
// Two more than a tile, so that a column's rows do not all lie in the same bank.
#define KV_PITCH 34u

extern "C" __global__ void __launch_bounds__(256, 3) multiply(const kv_call call) {
    __shared__ double left[KV_TILE * KV_PITCH], right[KV_TILE * KV_PITCH];
    const double* columns = (const double*)call.table;
    const u64 rows = call.constants[0], tiles = call.constants[1];
    const u64 slices = call.constants[2], slice_rows = call.constants[3];
    const u32 half = threadIdx.x / 128, mine = threadIdx.x % 128, l = mine / 16 * 4, r = mine % 16 * 2;
    const u32 lane = threadIdx.x % KV_LANES, warp = threadIdx.x / KV_LANES;
    for (u64 part = blockIdx.x; part < tiles * (tiles + 1) / 2 * slices; part += gridDim.x) {
        // Pairs of tiles (one, other) with one ≤ other, row by row.
        u64 one = 0, other = part / slices;
        while (other >= tiles - one) other -= tiles - one++;
        other += one;
        double sums[4][2] = {};
        u64 first = part % slices * slice_rows, end = first + slice_rows < rows ? first + slice_rows : rows;
        for (u64 row = first; row < end; row += KV_TILE) {
#pragma unroll
            for (u32 column = warp; column < KV_TILE; column += 8) {
                left[lane * KV_PITCH + column] = __ldg(columns + (one * KV_TILE + column) * rows + row + lane);
                right[lane * KV_PITCH + column] = __ldg(columns + (other * KV_TILE + column) * rows + row + lane);
            }
            __syncthreads();
#pragma unroll 4
            for (u32 at = half; at < KV_TILE; at += 2) {
                const double* a = left + at * KV_PITCH + l;
                const double* b = right + at * KV_PITCH + r;
#pragma unroll
                for (u32 i = 0; i < 4; i++) {
                    sums[i][0] = fma(a[i], b[0], sums[i][0]);
                    sums[i][1] = fma(a[i], b[1], sums[i][1]);
                }
            }
            __syncthreads();
        }
        // The other half's sums go through shared memory, which nobody reads any more.
        double* out = (double*)call.out + part * KV_TILE * KV_TILE;
        for (u32 i = 0; i < 4; i++)
            if (half) left[(l + i) * KV_TILE + r] = sums[i][0], right[(l + i) * KV_TILE + r] = sums[i][1];
        __syncthreads();
        for (u32 i = 0; i < 4; i++) {
            if (half) continue;
            out[(l + i) * KV_TILE + r] = sums[i][0] + left[(l + i) * KV_TILE + r];
            out[(l + i) * KV_TILE + r + 1] = sums[i][1] + right[(l + i) * KV_TILE + r];
        }
        __syncthreads();
    }
}

// Adds up the slices of every pair of tiles, always in the same order.
extern "C" __global__ void __launch_bounds__(256, 4) gather(const kv_call call) {
    const u64 tiles = call.constants[1], slices = call.constants[2], each = KV_TILE * KV_TILE;
    const double* parts = (const double*)call.table;
    const u64 sums = tiles * (tiles + 1) / 2 * each;
    for (u64 at = (u64)blockIdx.x * KV_THREADS + threadIdx.x; at < sums; at += gridDim.x * KV_THREADS) {
        const double* part = parts + at / each * slices * each + at % each;
        double sum = 0;
        for (u64 slice = 0; slice < slices; slice++) sum += __ldg(part + slice * each);
        ((double*)call.out)[at] = sum;
    }
}
