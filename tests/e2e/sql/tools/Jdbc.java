// Uses the store through PostgreSQL's JDBC driver, and prints what it finds (test_tools.py).
import java.math.BigDecimal;
import java.sql.*;

public class Jdbc {
    public static void main(String[] arguments) throws SQLException {
        String url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + System.getenv("PGPORT") + "/txstore";
        try (Connection connection = DriverManager.getConnection(url, "admin", System.getenv("PGPASSWORD"))) {
            connection.createStatement().execute("CREATE TABLE beans (id bigint PRIMARY KEY, at timestamptz, n numeric)");
            connection.setAutoCommit(false);
            PreparedStatement insert = connection.prepareStatement("INSERT INTO beans VALUES (?, ?, ?)");
            for (int id = 0; id < 20; id++) {
                insert.setLong(1, id);
                insert.setTimestamp(2, Timestamp.valueOf("2024-07-01 12:00:00"));
                insert.setBigDecimal(3, new BigDecimal("1.50"));
                insert.addBatch();
            }
            insert.executeBatch();
            connection.commit();

            PreparedStatement select = connection.prepareStatement("SELECT at, at::text, n FROM beans WHERE id < ?");
            select.setInt(1, 2);
            for (int round = 0; round < 10; round++) { // after five rounds, the driver asks for binary values
                for (ResultSet rows = select.executeQuery(); rows.next(); ) {
                    System.out.println(rows.getTimestamp(1) + " | " + rows.getString(2) + " | " + rows.getBigDecimal(3));
                }
            }
            for (ResultSet columns = connection.getMetaData().getColumns(null, "public", "beans", null); columns.next(); ) {
                System.out.println(columns.getString("COLUMN_NAME") + " " + columns.getString("TYPE_NAME"));
            }
        }
    }
}
