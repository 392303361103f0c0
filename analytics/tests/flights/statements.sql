SELECT carrier, count(*) FROM flights GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 5
SELECT dest, count(*) AS n FROM flights GROUP BY dest HAVING n > 100 ORDER BY n DESC, dest LIMIT 5 OFFSET 2
SELECT origin, round(avg(dep_delay), 1) AS delay FROM flights GROUP BY origin ORDER BY delay
SELECT month(time_hour) AS m, count(*) FROM flights GROUP BY m ORDER BY m
SELECT distance // 500 AS band, avg(air_time) FROM flights GROUP BY distance // 500 ORDER BY band
SELECT dep_delay > 15 AS late, count(*) FROM flights GROUP BY ALL ORDER BY ALL
SELECT date_trunc('quarter', time_hour), date_trunc('week', min(time_hour)), count(*) FROM flights GROUP BY 1 ORDER BY 1
SELECT origin, sum(CASE WHEN dep_delay > 15 THEN 1 ELSE 0 END) * 100.0 / count(*) FROM flights GROUP BY 1 ORDER BY 1
SELECT count(*) FILTER (WHERE arr_delay > 60), avg(distance) FILTER (WHERE origin = 'JFK') FROM flights
SELECT origin, count_if(dep_time IS NULL), sum(dep_delay > 15), avg((arr_delay <= 0)::int) FROM flights GROUP BY 1 ORDER BY 1
SELECT sum(arr_delay) / count(*), max(distance) - min(distance), -min(dep_delay), abs(min(arr_delay)) FROM flights
SELECT avg(coalesce(arr_delay, dep_delay, 0)), count(nullif(dep_delay, 0)), sum(ifnull(air_time, 0.5)) FROM flights
SELECT count(*) FROM flights WHERE arr_delay IS DISTINCT FROM dep_delay
SELECT count(*) FROM flights WHERE tailnum IS NOT DISTINCT FROM NULL OR (dep_delay > 0) IS NOT TRUE
SELECT dayofweek(time_hour), dayname(min(time_hour)), isodow(min(time_hour)), count(*) FROM flights GROUP BY 1 ORDER BY 1
SELECT quarter(time_hour) q, max(dayofyear(time_hour)), max(week(time_hour)) FROM flights GROUP BY q ORDER BY q DESC
SELECT cast(time_hour AS date) AS d, count(*) AS n FROM flights GROUP BY d ORDER BY n DESC, d LIMIT 3
SELECT count(*) FROM flights WHERE time_hour >= timestamp '2013-12-31' - interval 7 day
SELECT max(time_hour + interval '1 month 2 days'), min(time_hour - interval '2' hour) FROM flights WHERE month = 1
SELECT date_diff('day', min(time_hour), max(time_hour)), max(time_hour)::date - min(time_hour)::date FROM flights
SELECT strftime(time_hour, '%Y-%m') AS ym, count(*) FROM flights GROUP BY ym ORDER BY ym LIMIT 4
SELECT extract(dow FROM time_hour) IN (0, 6) AS weekend, avg(dep_delay) FROM flights GROUP BY 1 ORDER BY 1
SELECT date_part('hour', time_hour) AS h, count(*) FROM flights GROUP BY h ORDER BY count(*) DESC, h LIMIT 3
SELECT monthname(make_date(year, month, day)) AS name, count(*) FROM flights GROUP BY name ORDER BY min(month) LIMIT 3
SELECT lower(origin), upper(min(lower(dest))), max(length(tailnum)) FROM flights GROUP BY 1 ORDER BY 1
SELECT origin || '-' || dest AS route, count(*) AS n FROM flights GROUP BY route ORDER BY n DESC, route LIMIT 5
SELECT concat(carrier, flight, tailnum) AS id FROM flights WHERE tailnum IS NULL ORDER BY id LIMIT 3
SELECT substr(tailnum, 1, 2), right(max(tailnum), 2), left(min(tailnum), -1) FROM flights GROUP BY 1 ORDER BY 1 NULLS FIRST LIMIT 4
SELECT replace(origin, 'J', 'jj'), lpad(min(flight)::varchar, 4, '0'), strpos(origin, 'G'), trim(origin, 'EK') FROM flights GROUP BY origin ORDER BY 1
SELECT count(*) FROM flights WHERE starts_with(tailnum, 'N5') AND NOT contains(tailnum, 'AA') AND lower(dest) LIKE 'm%'
SELECT sum(greatest(dep_delay, 0)), sum(least(dep_delay, arr_delay, 10)) FROM flights
SELECT sum(cast(air_time / 2 AS int)), sum(round(air_time / 2)), sum(floor(air_time / 7)), sum(ceil(air_time / 7)) FROM flights
SELECT round(sum(distance), -3), round(avg(sqrt(distance)), 3), round(avg(ln(distance)), 4), max(pow(hour, 2)), sum(sign(dep_delay)) FROM flights
SELECT count(*) FROM flights WHERE month = '7' AND day IN ('4', '5') AND flight % 2 = 0
SELECT origin, median(dep_delay), median(distance / 7), median(time_hour) FROM flights GROUP BY 1 ORDER BY 1
SELECT quantile_cont(distance, 0.333), quantile_disc(distance, 0.07), quantile(air_time * 1000, 0.99) FROM flights
SELECT percentile_cont(0.95) WITHIN GROUP (ORDER BY arr_delay), percentile_disc(0.5) WITHIN GROUP (ORDER BY distance) FROM flights
SELECT count(DISTINCT tailnum), count(DISTINCT time_hour), count(DISTINCT origin || dest), count(DISTINCT dest) FILTER (WHERE month = 2) FROM flights
SELECT stddev_pop(dep_delay), var_pop(distance), stddev(air_time), corr(dep_delay, arr_delay) FROM flights
SELECT mode(carrier), mode(origin), sum(DISTINCT distance), avg(DISTINCT hour) FROM flights
SELECT arg_max(carrier, dep_delay), arg_min(distance, -dep_delay), max_by(time_hour, dep_delay) FROM flights
SELECT origin, bool_and(distance > 100), bool_or(dep_delay > 400) FROM flights GROUP BY 1 ORDER BY 1
SELECT CASE WHEN dep_delay IS NULL THEN 'cancelled' WHEN dep_delay <= 0 THEN 'on time' ELSE 'late' END AS status, count(*) FROM flights GROUP BY status ORDER BY 2 DESC
SELECT CASE origin WHEN 'EWR' THEN 'NJ' ELSE 'NY' END, CASE WHEN avg(distance) > 1040 THEN 1.5 ELSE 0 END FROM flights GROUP BY 1 ORDER BY 1
SELECT carrier FROM flights GROUP BY carrier HAVING avg(arr_delay) > 5 AND count(*) >= 100 ORDER BY max(distance) DESC, carrier
SELECT carrier, flight, dep_delay FROM flights WHERE origin = 'JFK' ORDER BY dep_delay DESC, flight LIMIT 5
SELECT dest, dep_delay - arr_delay AS gain FROM flights ORDER BY abs(gain) DESC NULLS LAST, dest LIMIT 3 OFFSET 1
SELECT * FROM flights ORDER BY dep_delay DESC LIMIT 1
SELECT DISTINCT origin, month > 6 FROM flights ORDER BY 1, 2 DESC
SELECT DISTINCT count(*) > 400 FROM flights GROUP BY carrier ORDER BY 1
SELECT f.origin, max(f.distance) FROM flights AS f WHERE f.dest NOT IN ('HNL') GROUP BY f.origin ORDER BY f.origin;
SELECT origin, count(*), sum(distance), median(distance), count(DISTINCT dest) FROM flights WHERE month > 12 GROUP BY 1
SELECT count(*), median(distance), count(DISTINCT dest), mode(dest), arg_max(dest, distance), round(avg(distance)) FROM flights WHERE month > 12
SELECT cast(avg(distance) AS decimal(10, 2)), try_cast(min(carrier) AS int), if(count(*) > 5, 'many', 'few') FROM flights
SELECT hour * 100 + 1 AS h, hour + 0.5, count(*) FROM flights WHERE hour BETWEEN 5 AND 7 GROUP BY hour ORDER BY h
